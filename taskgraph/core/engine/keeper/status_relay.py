"""Relay the status of this host through etcd, when the job's recorder on another host asks for it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from taskgraph.core.engine.host.statuses import pack, read_statuses
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import STATUS_WANTED, STATUSES
from taskgraph.core.system.host_directory import HostDir
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Host

log = logging.getLogger(__name__)

_LOOK_S = 1.0
_LAST_S = 0.5


class StatusRelay:
    """A separate thread of the keeper, because the sidecar must not be kept from renewing the lease.

    The request key is polled instead of watched, since a change of a watched key wakes every rank of the job.

    Parameters
    ----------
    has_others
        Returns True if the job has other hosts, and etcd answers.
    """

    def __init__(
        self, directory: HostDir, host: Host, coordinator: Coordinator, has_others: Callable[[], bool]
    ) -> None:
        self._directory, self._host, self._coordinator, self._has_others = directory, host, coordinator, has_others
        self._answered: bytes | None = None
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="taskgraph-status", daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Send the final status without waiting for a request, since the job has ended."""
        self._is_over.set()

    def close(self) -> None:
        """Stop the thread, and wait briefly for it to send the final status."""
        self.finish()
        self._thread.join(_LAST_S)

    def _run(self) -> None:
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(_LOOK_S)
            try:
                if self._has_others():
                    self._answer(is_last=is_over)
            except TaskgraphError as error:
                log.debug("the status of this host could not be sent: %s", error)

    def _answer(self, *, is_last: bool) -> None:
        wanted = None if is_last else self._coordinator.read(STATUS_WANTED).get(STATUS_WANTED)
        if (is_last or wanted != self._answered) and (status := read_statuses(self._directory)).ranks:
            self._coordinator.write({f"{STATUSES}{self._host}": pack(status)})
            self._answered = wanted
