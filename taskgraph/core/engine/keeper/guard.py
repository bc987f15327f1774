"""Start the keeper of a host, and restart it if it was killed."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.keeper_phases import LONGEST_START_S
from taskgraph.core.system.files import lock, open_private, read_process, write_atomically
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.process_handle import ProcessHandle
from taskgraph.core.system.processes import Condition, Process, alive, all_processes, condition, unbound

log = logging.getLogger(__name__)

_PROGRAM = Path(__file__).resolve().with_name("__main__.py")
_SHELL = "/bin/sh"


def start_keeper(directory: HostDir, spec: KeeperSpec) -> None:
    """Start the keeper of a host. One rank of the host calls this.

    The keeper has its own session, no terminal, and no parent that would have to wait for it. It writes only to files
    in `directory`.
    """
    write_atomically(directory.spec, spec.encode())
    _spawn(directory)


def find_keepers(directory: HostDir) -> list[Process]:
    """Find the keepers of a host by their command lines, which works even before they have written their pids."""
    words = {os.fsencode(_PROGRAM), os.fsencode(directory.path)}
    found = []
    for process in all_processes():
        with contextlib.suppress(OSError):  # it has just ended
            if words <= set(Path(f"/proc/{process.pid}/cmdline").read_bytes().split(b"\0")):
                found.append(process)
    return found


def wait_while_keeper_starts(directory: HostDir, file: Path) -> None:
    """Wait for a file that the keeper writes at startup. Give up if the keeper is not running or has failed."""
    began = looked_at = time.monotonic()
    while not file.exists() and not directory.problem.exists():
        if (now := time.monotonic()) > looked_at + 1.0:
            if now > began + LONGEST_START_S or Condition.RUNNING not in map(condition, find_keepers(directory)):
                return
            looked_at = now
        time.sleep(0.005)


class KeeperGuard:
    """The periodic task of each rank's sidecar that restarts the keeper if it has died.

    Parameters
    ----------
    directory
        The directory of the host.
    attempts
        The maximum number of restarts by this rank, so that a keeper that always dies is not restarted forever.
    """

    needs_etcd = False
    EVERY_S = 0.5
    START_S = 10.0
    """How long a keeper may take from its start until it has written its process id, in seconds."""

    def __init__(self, directory: HostDir, *, attempts: int = 5) -> None:
        self._directory = directory
        self._left = attempts
        self._starting: tuple[int, float] | None = None
        self._named_by = math.inf
        self._living: ProcessHandle | None = None  # cheaper to check than the pid file

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Check that the keeper is alive."""
        if self._living is not None and self._living.condition() is not Condition.GONE:
            return self.EVERY_S
        self._forget()
        keeper = read_process(self._directory.keeper)
        lives = keeper is not None and alive(keeper)
        if self._starting is not None:
            if not lives and now < self._starting[1]:
                return self.EVERY_S / 5
            self._release()
        if keeper is not None and lives:
            self._named_by, self._living = math.inf, ProcessHandle(keeper)
            return self.EVERY_S
        if not self._directory.exists():
            return math.inf  # the keeper has cleaned up: no keeper is needed
        self._named_by = min(self._named_by, now + self.START_S)
        if keeper is None and now < self._named_by:
            return self.EVERY_S  # the first keeper is still starting
        if self._left == 0:
            log.error(
                "taskgraph's monitor process on this host (the keeper) keeps dying and will not be restarted again; "
                "see %s",
                self._directory.log,
            )
            return math.inf
        self._start(now)
        return self.EVERY_S / 5

    def finish(self, coordinator: Coordinator) -> None:
        """Stop watching. If the keeper is dead now, start one that cleans up after the ranks."""
        self._forget()
        self._release()
        keeper = read_process(self._directory.keeper)
        if keeper is not None and not alive(keeper) and self._directory.exists():
            self._start(0.0)
            self._release()

    def _start(self, now: float) -> None:
        try:
            locked = lock(self._directory.start_lock)
        except FileNotFoundError:  # the directory was removed
            return
        if locked is None:
            return  # another rank is starting the keeper
        log.warning("taskgraph's monitor process on this host (the keeper) has died: restarting it")
        self._left -= 1
        self._starting = (locked, now + self.START_S)
        _spawn(self._directory)

    def _forget(self) -> None:
        if self._living is not None:
            self._living.close()
            self._living = None

    def _release(self) -> None:
        if self._starting is not None:
            os.close(self._starting[0])
            self._starting = None


def _spawn(directory: HostDir) -> None:
    """Start a keeper through a shell that exits at once, so that the keeper is not our child and leaves no zombie.

    A thread waits for the shell, which may take seconds on a busy machine.
    """
    command = [sys.executable, "-P", str(_PROGRAM), str(directory.path)]
    with open(directory.log, "ab", opener=open_private) as out, unbound():
        shell = subprocess.Popen(
            [_SHELL, "-c", '"$@" &', "sh", *command],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            cwd="/",
            env=_environment(),
            start_new_session=True,
        )
    threading.Thread(target=shell.wait, name="taskgraph-shell", daemon=True).start()


def _environment() -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHERS_OWN)}
    environment["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # the keeper forks to start etcd while gRPC's threads are running
    environment["OPENBLAS_NUM_THREADS"] = "1"  # it imports NumPy for a rescue, but never computes
    return environment
