"""The tombstone of a rank: the permanent record in etcd that the rank is dead, and how its death was detected."""

from __future__ import annotations

import json
from enum import Enum
from itertools import starmap
from typing import TypeAlias

from taskgraph.core.protocol.task_ranges import tasks_of, to_ranges
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Epoch, Rank, TaskId

STOPPED_S = 2.0
"""A rank whose process has been suspended for this many seconds is declared dead, unless a debugger has stopped it."""

CallsDone: TypeAlias = tuple[tuple[TaskId, int], ...]
"""Tasks, each with the number below which its ``on_commit`` calls have been made."""


class Evidence(Enum):
    """How the death of a rank was detected, ordered from the fastest way to the slowest."""

    SELF = "self"
    """The rank reported its own failure: a thread of taskgraph raised, or Python is exiting outside ``start()``."""
    PROCESS = "process"
    """The process has ended, as seen on its own host."""
    PEER = "peer"
    """MPI reports the rank as failed."""
    STOPPED = "stopped"
    """The process has been suspended for longer than `STOPPED_S`."""
    LEASE = "lease"
    """The lease of the host expired."""


EVIDENCE_TEXT = {
    Evidence.SELF: "it reported its own failure",
    Evidence.PROCESS: "its process ended",
    Evidence.PEER: "MPI reports it as failed",
    Evidence.STOPPED: "its process was stopped",
    Evidence.LEASE: "its host stopped responding",
}


class RunningCode(NamedTuple):
    """The task and epoch whose code a rank was running when it died."""

    task: TaskId
    epoch: Epoch


@dataclass(frozen=True, slots=True)
class Tombstone:
    """The permanent record that ranks are dead.

    Attributes
    ----------
    ranks
        All ranks that died in the same event, ascending.
    evidence
        How the death became known.
    reporter
        The sidecar that reported it.
    detail
        Further information for the user, such as the exit code, signal, exception or host.
    died_at
        The time of death in seconds since 1970, by the reporter's clock. Only displayed, never compared.
    working
        The task and epoch whose code the process was running when it died. None if it was not running a task's code, if
        an injected fault killed it, or if its exit was not observed.
    calls_done
        As in `Decision`, for the tasks that the ranks ran, if the reporter is on their host. A host publishes no
        inventory after the death of its last rank, so nothing else would tell which calls that rank has made.
    """

    ranks: tuple[Rank, ...]
    evidence: Evidence
    reporter: str
    detail: str = ""
    died_at: float = 0.0
    working: RunningCode | None = None
    calls_done: CallsDone = ()

    def encode(self) -> bytes:
        """Return the value of the keys ``dead/<rank>``."""
        # The key of every dead rank repeats the whole list of ranks, so ranges are used to keep it short.
        ranks = [(some.start, some.stop) for some in to_ranges(self.ranks)]
        fields = [ranks, self.evidence.value, self.reporter, self.detail, self.died_at, self.working, self.calls_done]
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, value: bytes) -> Tombstone:
        """Read the value of a key ``dead/<rank>``. Raises ValueError if it is invalid."""
        try:
            ranks, evidence, reporter, detail, at, working, calls = json.loads(value)
            work = None if working is None else RunningCode(*map(int, working))
            dead, done = tasks_of(starmap(range, ranks)), tuple((int(task), int(count)) for task, count in calls)
            return cls(dead, Evidence(evidence), str(reporter), str(detail), float(at), work, done)
        except (TypeError, ValueError) as error:
            raise ValueError(f"not a tombstone: {value[:80]!r}") from error

    def describe(self) -> str:
        """Describe the event in one line, with its reporter."""
        return f"{self.what_happened()}, says {self.reporter}"

    def what_happened(self) -> str:
        """Describe the event in one line."""
        names = ", ".join(map(str, self.ranks))
        detail = f" ({self.detail})" if self.detail else ""
        plural = "s" if len(self.ranks) > 1 else ""
        return f"rank{plural} {names}: {EVIDENCE_TEXT[self.evidence]}{detail}"
