"""Detect quiescence: no task of the job can run, because each one waits before a step or for a value, or has returned.

Then the job is at a boundary, at its end, or in a deadlock. The leader sends a probe down a tree of ranks, whose root
it is. Each rank replies when none of its tasks can run. The reply contains the number of values that the rank has sent
and received in this epoch.

Rule 1: one round is no proof, because a value may overtake the probe (Mattern 1987, "Algorithms for distributed
termination detection"). No task can run if two successive rounds have the same counts, and as many values were received
as sent.
Rule 2: a task may wait in the middle of its step for a value of a task that has stopped before a step. In this case the
stopped tasks with fewer steps than the waiting one go on, until they have as many. In a loop in which all tasks do the
same steps, this one then has all its values.
Rule 3: a task that waits for a value at the start of its step, such as a worker for its next job, need not stop before
a step. After a restart it begins this step again, and sends nothing twice.
Rule 4: the leader announces a step before which the tasks stop, one step ahead. So tasks that need each other in each
step stop before the same one at once.
Rule 5: tasks that do not need each other may be thousands of steps apart, and those that have stopped would wait for
the others. So a task that is far behind stops where it is. If a task waits for it, the next probes let it go on.
Rule 6: workers that have asked for a job wait for a master that is many steps ahead. So if rule 2 does not help, each
task does one more step for each value that it has not read. If tasks still wait then, all continue without a boundary.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from taskgraph.core.protocol.tree import children

_PROBE = struct.Struct("<4q")
_REPLY = struct.Struct("<10q")
_VERDICT = struct.Struct("<B")

MOST_PHASES = 10
"""If tasks still wait after they have gone on so many times, rule 2 does not help."""
MOST_DRAINS = 3
"""So many times tasks go on to read their values (rule 6)."""

NEVER = 2**63 - 1
"""As `stop_after`: no task stops."""


class Quiescence(IntEnum):
    """The state of the job when no task can run."""

    BOUNDARY = 1
    """Every task is at the start of a step or has returned. Its state can be saved."""
    RESUME = 2
    """Some tasks wait for values of tasks that have stopped before a step. All tasks continue without a boundary."""
    END = 3
    """Every task has returned."""
    DEADLOCK = 4
    """Every task that has not returned waits for a value, and none is on its way."""


class Probe(NamedTuple):
    """The message that goes down the tree: the receiver replies when none of its tasks can run.

    Attributes
    ----------
    round
        Number of the probe within the epoch.
    stop_after
        A task stops before a step once it has begun so many steps.
    allowance
        A task that would have to begin more steps than this stops before its next one.
    drains
        How often the tasks have been told to go on and read their values.
    """

    round: int
    stop_after: int
    allowance: int = NEVER
    drains: int = 0

    def encode(self) -> bytes:
        """Return the message."""
        return _PROBE.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Probe:
        """Read such a message. Raises struct.error if it is malformed."""
        return cls(*_PROBE.unpack(data))


class ProbeReply(NamedTuple):
    """The message that goes up the tree: no task of a rank, or of a subtree, can run.

    Attributes
    ----------
    round
        Number of the probe.
    sent, received
        Number of values sent to and received from other ranks in this epoch.
    stopped, waiting, returned
        Number of tasks that have stopped before a step, that wait for a value, and that have returned.
    at_start
        Number of those tasks that wait for a value before they have done anything else in their step.
    needed
        Most steps that one of the other tasks that wait has begun, or 0.
    fewest
        Fewest steps that a task has begun that has stopped before a step, or `NEVER`.
    unread
        Number of values that these tasks have not read.
    """

    round: int
    sent: int
    received: int
    stopped: int
    waiting: int
    returned: int
    at_start: int = 0
    needed: int = 0
    fewest: int = NEVER
    unread: int = 0

    def encode(self) -> bytes:
        """Return the message."""
        return _REPLY.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> ProbeReply:
        """Read such a message. Raises struct.error if it is malformed."""
        return cls(*_REPLY.unpack(data))

    def plus(self, other: ProbeReply) -> ProbeReply:
        """Return the sum of two replies."""
        sums = [a + b for a, b in zip(self, other, strict=True)]
        return ProbeReply(*sums)._replace(
            round=self.round, needed=max(self.needed, other.needed), fewest=min(self.fewest, other.fewest)
        )

    def state(self) -> Quiescence:
        """Return the state of the job, if this reply covers all ranks and no task can run."""
        if self.waiting and not self.stopped:
            return Quiescence.DEADLOCK
        if self.waiting > self.at_start:
            return Quiescence.RESUME
        return Quiescence.BOUNDARY if self.stopped else Quiescence.END


class Verdict(NamedTuple):
    """The message that ends a probe. It goes down the tree."""

    state: Quiescence

    def encode(self) -> bytes:
        """Return the message."""
        return _VERDICT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Verdict:
        """Read such a message. Raises struct.error or ValueError if it is malformed."""
        return cls(Quiescence(*_VERDICT.unpack(data)))


class StepLimits:
    """Before which step each task of one rank stops, as the probes say.

    Attributes
    ----------
    are_set
        Whether the tasks stop at all.
    """

    def __init__(self) -> None:
        self._limits: dict[int, int] = {}
        self._stop_after = self._allowance = NEVER
        self._drains = 0
        self.are_set = False

    def follow(self, probe: Probe, steps: Mapping[int, int], unread: Mapping[int, int]) -> bool:
        """Receive a probe. Return True if tasks that have stopped may now go on.

        Parameters
        ----------
        steps, unread
            How many steps each task has begun, and how many values it has not read.
        """
        if probe[1:] == (self._stop_after, self._allowance, self._drains):
            return False
        were_set = self.are_set
        _, self._stop_after, self._allowance, self._drains = probe
        for task, begun in steps.items():
            if probe.drains:
                self._limits[task] = begun + unread[task]
            else:
                self._limits[task] = begun if begun + probe.allowance < probe.stop_after else probe.stop_after
        self.are_set = probe.stop_after != NEVER
        return were_set and self.are_set

    def clear(self) -> None:
        """Let all tasks go on."""
        self._stop_after = NEVER
        self.are_set = False

    def stops(self, task: int, steps: int) -> bool:
        """Return whether a task stops that has begun so many steps."""
        return self.are_set and steps >= self._limits[task]


class QuiescenceDetector:
    """The part of one rank in the detection, for one epoch.

    Parameters
    ----------
    index, ranks
        Index of this rank in the tree, and number of ranks.

    Attributes
    ----------
    probe
        The current probe, or None.
    """

    def __init__(self, index: int, ranks: int) -> None:
        self._children = frozenset(children(index, ranks))
        self._below: dict[int, ProbeReply] = {}
        self._last: ProbeReply | None = None
        self._has_replied = False
        self._rounds = 0
        self._phases = 0
        self.probe: Probe | None = None

    def begin(self, stop_after: int = NEVER, allowance: int = NEVER) -> Probe:
        """Begin the first round. Only the leader calls this, and sends the probe to its children."""
        self._phases = 0
        return self._begin_phase(stop_after, allowance)

    def _begin_phase(self, stop_after: int, allowance: int, drains: int = 0) -> Probe:
        self._last = None
        self._phases += 1
        return self._next(stop_after, allowance, drains)

    def _next(self, stop_after: int, allowance: int, drains: int = 0) -> Probe:
        self._rounds += 1
        probe = Probe(self._rounds, stop_after, allowance, drains)
        self.receive_probe(probe)
        return probe

    def receive_probe(self, probe: Probe) -> None:
        """Receive the probe of a round."""
        self.probe = probe
        self._below = {}
        self._has_replied = False

    def receive_reply(self, child: int, reply: ProbeReply) -> None:
        """Receive the reply of a subtree."""
        if self.probe is not None and reply.round == self.probe.round:
            self._below[child] = reply

    def reply(
        self,
        sent: int,
        received: int,
        stopped: int,
        waiting: int,
        returned: int,
        at_start: int = 0,
        needed: int = 0,
        fewest: int = NEVER,
        unread: int = 0,
    ) -> ProbeReply | None:
        """Return the reply of the subtree when no task of this rank can run, or None if replies are missing."""
        if self.probe is None or self._has_replied or self._below.keys() != self._children:
            return None
        self._has_replied = True
        reply = ProbeReply(
            self.probe.round, sent, received, stopped, waiting, returned, at_start, needed, fewest, unread
        )
        for other in self._below.values():
            reply = reply.plus(other)
        return reply

    def judge(self, reply: ProbeReply) -> Verdict | Probe | None:
        """Evaluate a round on the leader. Return the state of the job, the next probe, or None to stop probing."""
        assert self.probe is not None
        _, stop_after, allowance, drains = self.probe
        last, self._last = self._last, reply
        if last is not None and last[1:] == reply[1:] and reply.sent == reply.received:
            state = reply.state()
            if state is Quiescence.RESUME and reply.fewest < reply.needed and self._phases < MOST_PHASES and not drains:
                return self._begin_phase(reply.needed, min(2 * allowance, NEVER))
            if state is Quiescence.RESUME and reply.unread and drains < MOST_DRAINS:
                return self._begin_phase(stop_after, allowance, drains + 1)
            return Verdict(state)
        if last is not None and stop_after == NEVER:
            self.probe = self._last = None
            return None
        return self._next(stop_after, allowance, drains)
