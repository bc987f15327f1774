"""Detect quiescence: the moment when no task of the job can run.

A task cannot run if it has *stopped* before a step to await a boundary, if it is *waiting* for a value, or if it has
returned. When that holds for all tasks, the job is at a boundary, at its end, or in a deadlock. To find out, the
*leader* (the rank of task 0) sends a probe down a tree of ranks. Each rank replies once none of its tasks can run, and
includes how many values it has sent and received in this epoch. One probe with its replies is a *round*.

Rule 1: a single round proves nothing, because a value may overtake the probe (Mattern 1987, "Algorithms for distributed
termination detection"). The job is quiescent if two successive rounds report the same counts, and as many values were
received as sent.

Rule 2: a task may be waiting in the middle of a step for a value from a task that has stopped. The stopped tasks that
have begun fewer steps than the waiting task then continue until they have caught up. If all tasks run the same steps,
the waiting task then has all its values.

Rule 3: a task whose step begins by waiting for a value, such as a worker that awaits its next job, counts as being at
the boundary. After a restart it can begin this step again without sending anything twice.

Rule 4: the leader announces the step before which the tasks must stop, and does so one step ahead. Tasks that
communicate in every step therefore all stop before the same step at the first attempt.

Rule 5: tasks that do not communicate may be thousands of steps apart, and the stopped tasks would be idle until the
others had caught up. So a task that is far behind the announced step stops before its next step. If another task is
waiting for it, later probes let it continue.

Rule 6: workers that have asked for a job may be waiting for a master that has stopped many steps ahead of them, so rule
2 does not help. Each task then runs one more step for each unread value in its mailbox. We call this a *drain*. If
tasks are still waiting afterwards, all tasks continue without a boundary.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import IntEnum

from taskgraph.core.protocol.tree import children
from taskgraph.data_classes import NamedTuple

_PROBE = struct.Struct("<4q")
_REPLY = struct.Struct("<10q")
_VERDICT = struct.Struct("<B")

MOST_PHASES = 10
"""The limit on attempts to let tasks catch up (rule 2). A phase is a series of rounds with the same step limits."""
MOST_DRAINS = 3
"""The limit on how often tasks are told to continue and read their unread values (rule 6)."""

NEVER = 2**63 - 1
"""An unlimited number of steps. As the `stop_after` of a probe, it means that no task stops."""


class Quiescence(IntEnum):
    """The state of the job when no task can run."""

    BOUNDARY = 1
    """Every task is at the start of a step or has returned. Its state can be saved."""
    RESUME = 2
    """Some tasks wait for values of tasks that have stopped before a step. All tasks continue without a boundary."""
    END = 3
    """Every task has returned."""
    DEADLOCK = 4
    """Every task that has not returned waits for a value, and no value is in flight."""


class Probe(NamedTuple):
    """The message that goes down the tree. The receiver replies once none of its tasks can run.

    Attributes
    ----------
    round
        Number of the probe within the epoch.
    stop_after
        A task stops before its next step once it has begun this number of steps.
    allowance
        A task that is more than this number of steps short of `stop_after` stops before its next step (rule 5).
    drains
        How many times the tasks have been told to continue and read their unread values (rule 6).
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
        Number of the waiting tasks that have done nothing else in their current step (rule 3).
    needed
        The highest step count among the remaining waiting tasks, or 0. A task's step count is how many steps it has
        begun.
    fewest
        The lowest step count among the stopped tasks, or `NEVER`.
    unread
        Number of unread values in the mailboxes of the stopped tasks.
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
        """Combine the replies of two disjoint sets of ranks."""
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
    """The message that announces the outcome of the probing. It goes down the tree."""

    state: Quiescence

    def encode(self) -> bytes:
        """Return the message."""
        return _VERDICT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Verdict:
        """Read such a message. Raises struct.error or ValueError if it is malformed."""
        return cls(Quiescence(*_VERDICT.unpack(data)))


class StepLimits:
    """The step before which each task of one rank must stop, according to the probes.

    Attributes
    ----------
    are_set
        Whether limits are in force. If not, no task stops.
    """

    def __init__(self) -> None:
        self._limits: dict[int, int] = {}
        self._stop_after = self._allowance = NEVER
        self._drains = 0
        self.are_set = False

    def follow(self, probe: Probe, steps: Mapping[int, int], unread: Mapping[int, int]) -> bool:
        """Update the limits from a probe. Return True if tasks that have stopped may be able to continue.

        Parameters
        ----------
        steps, unread
            For each task, the number of steps that it has begun, and the number of its unread values.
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
        """Remove the limits, so that no task stops."""
        self._stop_after = NEVER
        self.are_set = False

    def stops(self, task: int, steps: int) -> bool:
        """Return whether `task` must stop, given the number of `steps` that it has begun."""
        return self.are_set and steps >= self._limits[task]


class QuiescenceDetector:
    """One rank's state in the detection protocol, for one epoch.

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
        """Return the combined reply of this rank's subtree. Call this when no task of this rank can run.

        The arguments are this rank's own counts, as in `ProbeReply`. The result is None if there is no probe, if this
        rank has already replied to it, or if a child has not replied yet.
        """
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
