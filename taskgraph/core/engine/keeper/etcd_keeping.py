"""The part of a keeper that starts, restarts, takes over and stops the job's own etcd.

etcd's data have their own directory, which the keeper that runs etcd keeps locked. If that keeper is killed, the kernel
kills its etcd and releases the lock. Another keeper on the machine, or the restarted one, then starts etcd again with
the same data and endpoint. So etcd never runs without a keeper.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from taskgraph.core.etcd import server as etcd_server
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.server import EtcdServer
from taskgraph.core.protocol.keeper_phases import LONGEST_START_S
from taskgraph.core.system.files import lock, write_atomically, write_process
from taskgraph.core.system.host_directory import machine, remove_private
from taskgraph.core.system.processes import Process
from taskgraph.core.system.user_directory import check_private, remove_if_empty
from taskgraph.errors import CoordinatorError, UsageError

log = logging.getLogger(__name__)

_RESTART_S = 5.0
_PAUSE_S = 1.0


class EtcdKeeping:
    """The etcd of a job, as seen by one keeper of its machine.

    The thread that calls `begin` and `poll` must live as long as the process, because the kernel kills etcd when that
    thread exits.

    Parameters
    ----------
    data
        The data directory of etcd.
    """

    def __init__(self, data: Path) -> None:
        self._data = data
        self._record = data / "server"
        self._lock: int | None = None
        self._server: EtcdServer | None = None
        self._not_before = -math.inf
        self._restart_s = _RESTART_S

    @property
    def holds(self) -> bool:
        """Whether this keeper holds the lock, and is therefore the one that runs etcd."""
        return self._lock is not None

    def begin(self, addresses: Sequence[str] = (), meanwhile: Callable[[], object] = lambda: None) -> EtcdAccess:
        """Start etcd, reusing any existing data, and return how to connect to it.

        Parameters
        ----------
        addresses
            The addresses at which other machines connect, using TLS. If there are none, only this machine can connect,
            and no certificates are needed.
        meanwhile
            Called while a new etcd starts.

        Raises
        ------
        UsageError
            No etcd program is installed, or the data directory is in use or not private.
        CoordinatorError
            etcd does not start.
        """
        with contextlib.suppress(FileExistsError):
            self._data.mkdir(mode=0o700)
        if not self._acquire():
            server = self._recorded()
            if server is None:
                raise UsageError(f"{self._data} is in use: another keeper of this machine runs the etcd of this run")
            return server.access()
        if (server := self._recorded()) is not None:
            server = server.restart(LONGEST_START_S, ends_with_parent=True)
        else:
            server = etcd_server.start(
                self._data, LONGEST_START_S, addresses=addresses, ends_with_parent=True, meanwhile=meanwhile
            )
        return self._adopt(server).access()

    def poll(self) -> Process | None:
        """Check that etcd runs. Restart it if it has ended, and take it over if its keeper has ended.

        Returns
        -------
        Process or None
            The process of etcd, if this keeper runs it.
        """
        server = self._server if self._lock is not None else self._recorded()
        if server is None or (self._lock is None and not self._acquire()):
            return None
        if self._server is not None and self._server.alive():
            return self._server.process
        if time.monotonic() < self._not_before:
            return None
        log.warning("the etcd of this job has exited: restarting it with its existing data")
        try:
            return self._adopt(server.restart(self._restart_s, ends_with_parent=True)).process
        except (CoordinatorError, UsageError) as error:
            log.error("the etcd of this job failed to restart: %s", error)
            self._not_before = time.monotonic() + _PAUSE_S
            self._restart_s = min(2 * self._restart_s, LONGEST_START_S)
            return None

    def end(self) -> None:
        """Stop etcd and remove its data, unless another keeper runs it. Idempotent."""
        if self._lock is None and not self._acquire():
            remove_if_empty(self._data.parent)
            return
        server = self._server or self._recorded()
        if server is not None:
            try:
                server.stop()
            except CoordinatorError as error:
                log.error("%s", error)
        remove_private(self._data)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _acquire(self) -> bool:
        """Take the lock. Return False if another keeper holds it, or if the data are gone."""
        try:
            check_private(self._data)
            locked = lock(self._data / "lock")
        except (UsageError, FileNotFoundError):
            return False
        if locked is None:
            return False
        try:
            write_process(self._data / "owner", Process.current(), machine())
        except FileNotFoundError:  # the process that held the lock is removing the directory
            os.close(locked)
            return False
        if os.fstat(locked).st_nlink == 0:  # the previous holder removed the lock file after we opened it
            os.close(locked)
            return False
        self._lock = locked
        return True

    def _adopt(self, server: EtcdServer) -> EtcdServer:
        self._server = server
        write_atomically(self._record, json.dumps([server.pid, server.start_time, server.endpoint, server.directory]))
        return server

    def _recorded(self) -> EtcdServer | None:
        """Return the etcd that was last started on these data, by any keeper."""
        try:
            return EtcdServer(*json.loads(self._record.read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            return None
