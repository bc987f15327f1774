"""Detect the ranks of a host that have died, or have been stopped for too long. The keeper uses this.

1. A rank that has left the job cleanly is not reported. We check this after its process has exited, when the answer can
   no longer change.
2. No rank is reported as stopped if the keeper itself has just been suspended, or if the launcher is stopped. The whole
   job was then suspended, and will resume together.
3. If all ranks of the host are stopped, none is reported, because Ctrl-Z under ``mpirun`` stops every rank and nothing
   else. Another host may declare this one silent and continue without it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence

from taskgraph.core.engine.host.roster import RosterEntry
from taskgraph.core.protocol.tombstone import STOPPED_S, Evidence
from taskgraph.core.system.process_handle import ProcessExit, ProcessHandle, killed_for_memory
from taskgraph.core.system.processes import Condition, Process, clock_of_machine, condition
from taskgraph.data_classes import dataclass

JUMP_S = 1.0
"""If this many seconds pass between two checks, we assume that the keeper itself was suspended."""
_POLL_S = 0.1
"""The shortest interval between two checks, in seconds. A death wakes the keeper at once, so polling is needed only to
find stopped ranks. It takes CPU time from the ranks that compute."""
_POLL_PER_RANK_S = 0.001


@dataclass(frozen=True, slots=True)
class Death:
    """The death of a rank.

    Attributes
    ----------
    index
        The index of the rank on its host.
    died_at
        When the death was detected, in seconds since 1970.
    ended
        How the process ended.
    """

    index: int
    evidence: Evidence
    detail: str
    died_at: float
    ended: ProcessExit


class RankWatch:
    """Watches the ranks of one host.

    Parameters
    ----------
    has_left
        Returns True if the rank with this index has left the job cleanly.
    launcher
        While one of these processes is stopped, the job is suspended.
    lease_s
        How long no rank is reported as stopped after the keeper itself was suspended, in seconds.
    """

    def __init__(
        self,
        has_left: Callable[[int], bool],
        launcher: Sequence[Process] = (),
        lease_s: float = 3.0,
        clock: Callable[[], float] = clock_of_machine,
        memory_kills: Callable[[], int] = killed_for_memory,
    ) -> None:
        self._has_left = has_left
        self._launcher = launcher
        self._lease_s = lease_s
        self._clock = clock
        self._memory_kills = memory_kills
        self._memory_kills_before = memory_kills()
        self._ranks: dict[int, ProcessHandle] = {}
        self._known: set[int] = set()
        self._stopped: dict[int, float] = {}
        self._checked_at = clock()
        self.all_stopped = False
        """Whether every rank was stopped at the last check."""
        self._reports_stopped_from = -math.inf

    @property
    def every_s(self) -> float:
        """The interval between two checks, in seconds. It grows with the number of ranks, to limit the CPU load."""
        return max(_POLL_S, _POLL_PER_RANK_S * len(self._ranks)) if self._ranks else math.inf

    def update(self, roster: Iterable[RosterEntry]) -> None:
        """Update the ranks to watch."""
        self._memory_kills_before = self._memory_kills()
        for entry in roster:
            if entry.left:
                self._forget(entry.index)
            elif entry.index not in self._known:
                self._ranks[entry.index] = ProcessHandle(entry.process)
            self._known.add(entry.index)

    def poll(self) -> list[Death]:
        """Return the ranks that have died since the last check, each once."""
        now = self._clock()
        if now - self._checked_at > JUMP_S:
            self._stopped.clear()
            self._reports_stopped_from = now + self._lease_s
        self._checked_at = now
        conditions = {index: handle.condition() for index, handle in self._ranks.items()}
        self.all_stopped = set(conditions.values()) == {Condition.STOPPED}
        if self.all_stopped:
            self._stopped = dict.fromkeys(conditions, now)
            return []
        judged = [self._judge(index, condition, now) for index, condition in conditions.items()]
        deaths = [death for death in judged if death is not None]
        for death in deaths:
            self._forget(death.index)
        return [death for death in deaths if death.evidence is Evidence.STOPPED or not self._has_left(death.index)]

    def _judge(self, index: int, state: Condition, now: float) -> Death | None:
        handle = self._ranks[index]
        if state is Condition.GONE:
            return Death(index, Evidence.PROCESS, self._describe_exit(handle), time.time(), handle.exit())
        if state is not Condition.STOPPED:
            self._stopped.pop(index, None)
            return None
        stopped_s = now - self._stopped.setdefault(index, now)
        if stopped_s < STOPPED_S or now < self._reports_stopped_from:
            return None
        if any(condition(process) is Condition.STOPPED for process in self._launcher):
            self._stopped[index] = now
            return None
        return Death(index, Evidence.STOPPED, f"{handle.process} for {stopped_s:.1f} s", time.time(), ProcessExit(None))

    def _describe_exit(self, handle: ProcessHandle) -> str:
        ended = handle.exit()
        return describe(handle.process, ended, 0 <= self._memory_kills_before < self._memory_kills())

    def _forget(self, index: int) -> None:
        self._stopped.pop(index, None)
        if (handle := self._ranks.pop(index, None)) is not None:
            handle.close()


def describe(process: Process, ended: ProcessExit, out_of_memory: bool = False) -> str:
    """Describe how a rank's process ended.

    Parameters
    ----------
    out_of_memory
        Whether the kernel has just killed a process for lack of memory.
    """
    why = ""
    if out_of_memory and ended.signal == 9:
        why = ", probably by the kernel for lack of memory"
    elif ended.status == 0:
        why = " without leaving the job"
    return f"{process} {ended}{why}"
