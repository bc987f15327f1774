"""Detect that the job's files on this host have been removed.

systemd may clear a user's files from ``/dev/shm`` when the user logs out. The running job would not notice, but a
recovery could no longer find any snapshot, so the attempt has to end.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable

from taskgraph.core.engine.site import Site
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.system.host_directory import HostDir


class DirectoryWatch:
    """The sidecar's periodic task that ends the attempt if the host's directory is gone.

    Parameters
    ----------
    ask_end
        Ends the job, and prints why.
    """

    needs_etcd = False
    EVERY_S = 0.5

    def __init__(self, site: Site, directory: HostDir, ask_end: Callable[[Ending], object]) -> None:
        self._site, self._directory, self._ask_end = site, directory, ask_end
        self._slots = os.fspath(directory.slots)

    def ending(self) -> Ending | None:
        """Return the `Ending` for the attempt if the directory is gone, else None."""
        if os.access(self._slots, os.F_OK):
            return None
        message = (
            f"the files of the job in {self._directory.base} on host {self._site.host} were removed, as systemd does "
            "when the last login there ends: set TASKGRAPH_DIRECTORY to another directory in memory"
        )
        return Ending(status=1, message=message, lost=True, rank=self._site.rank)

    def run(self, coordinator: Coordinator, now: float) -> float:
        """End the attempt if the directory is gone. Return the time until the next check."""
        if (ending := self.ending()) is None:
            return self.EVERY_S
        self._ask_end(ending)
        return math.inf

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""
