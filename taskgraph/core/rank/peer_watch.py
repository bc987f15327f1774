"""Detect the death of a rank even if the host's keeper dies at the same time.

The keeper watches all ranks of its host. As a fallback, the ranks form a ring, in which a thread of each rank watches
the next live rank. When that rank dies, the thread reports the death and moves on to the following rank. So each rank
waits for only one process, and a death wakes only one rank. The thread blocks in the kernel without the GIL, and uses
no CPU time.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from functools import partial

from taskgraph.core.engine.host.roster import RosterEntry, has_left, read_roster
from taskgraph.core.engine.keeper.rank_watch import describe
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.process_handle import ProcessHandle
from taskgraph.core.system.processes import Watch

log = logging.getLogger(__name__)

ReportDead = Callable[[int, str, float], None]
"""Called with the index of a dead rank, how its process ended, and when this was detected (seconds since 1970)."""


class PeerProcessWatch:
    """Watches the ranks of the host that follow this one in the ring.

    Parameters
    ----------
    directory
        The directory of the host. All ranks of the host must already be in its roster.
    index
        The index of this rank on its host.
    report_dead
        Reports a death. It is called in the watching thread.
    """

    def __init__(self, directory: HostDir, index: int, report_dead: ReportDead) -> None:
        roster = read_roster(directory)
        after = [entry for entry in roster if entry.index > index]
        before = [entry for entry in roster if entry.index < index]
        self._ring = [*after, *before]
        self._has_left = partial(has_left, directory)
        self._report_dead = report_dead
        self._watch = Watch()
        self._passed_over: set[int] = set()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="taskgraph-peer-watch", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def pass_over(self, index: int) -> None:
        """Stop watching a rank that was declared dead, although its process may still exist. Thread-safe."""
        self._passed_over.add(index)
        self._watch.wake()

    def close(self) -> None:
        """End the thread."""
        self._closing.set()
        self._watch.wake()
        self._thread.join(1.0)

    def _run(self) -> None:
        try:
            for peer in self._ring:
                self._watch_peer(peer)
                if self._closing.is_set():
                    return
        except Exception:
            log.exception("this rank has stopped monitoring its peer; the keeper still monitors all ranks")
        finally:
            self._watch.close()

    def _watch_peer(self, peer: RosterEntry) -> None:
        """Wait until a rank's process ends. Report the rank as dead unless it has left the job normally."""
        handle = ProcessHandle(peer.process)
        self._watch.add(peer.process)
        ended = False
        while not (ended or self._closing.is_set() or peer.index in self._passed_over):
            ended = peer.process in self._watch.wait(60.0)
        self._watch.remove(peer.process)
        if ended and not self._has_left(peer.index):
            handle.condition()
            self._report_dead(peer.index, describe(peer.process, handle.exit()), time.time())
        handle.close()
