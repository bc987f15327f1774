"""The tombstone of a rank: the permanent record that it is dead, and how this became known."""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import Enum
from itertools import starmap
from typing import NamedTuple

from taskgraph.core.protocol.task_ranges import tasks_of, to_ranges
from taskgraph.ids import Epoch, Rank, TaskId

STOPPED_S = 2.0
"""A rank whose process has been stopped for this long, in seconds, is dead, unless a debugger holds it."""


class Evidence(Enum):
    """How the death of a rank became known. The fastest kind comes first."""

    SELF = "self"
    """The rank reports itself: a thread of the framework raised, or the interpreter exits outside of ``start()``."""
    PROCESS = "process"
    """The process has ended, as seen on its own host."""
    PEER = "peer"
    """MPI reports the rank as failed."""
    STOPPED = "stopped"
    """The process has been stopped for too long."""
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
    """The code that a rank ran when it died, by task and epoch."""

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
        For a person: exit code, signal, exception, host.
    died_at
        The time of death in seconds since 1970, by the reporter's clock. Only displayed, never compared.
    working
        The task and epoch whose code the process ran when it died. None: it ran none, an injected fault killed it, or
        the process was not seen to end.
    """

    ranks: tuple[Rank, ...]
    evidence: Evidence
    reporter: str
    detail: str = ""
    died_at: float = 0.0
    working: RunningCode | None = None

    def encode(self) -> bytes:
        """Return the value of the keys ``dead/<rank>``."""
        ranks = [(some.start, some.stop) for some in to_ranges(self.ranks)]  # the key of each rank has them all
        fields = [ranks, self.evidence.value, self.reporter, self.detail, self.died_at, self.working]
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, value: bytes) -> Tombstone:
        """Read the value of a key ``dead/<rank>``. Raises ValueError if it is invalid."""
        try:
            ranks, evidence, reporter, detail, at, working = json.loads(value)
            work = None if working is None else RunningCode(*map(int, working))
            return cls(tasks_of(starmap(range, ranks)), Evidence(evidence), str(reporter), str(detail), float(at), work)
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
