"""Find the epoch in which a job with a lookahead ends: the earliest epoch in which a task calls ``shutdown``.

The rank of that task stops in the middle of its stride. It cannot report the stride as finished, and other ranks may be
waiting for its next values. Its request is therefore broadcast over the commit tree at once, and every rank stops when
it reaches the requested boundary, called the *end*. A slower rank may still request an earlier end, which is broadcast
in the same way. Each rank reports up the tree when it has reached the earliest end that it knows of. If all ranks
report the same end, no task has requested an earlier one.

If all ranks are exactly at that boundary, the root confirms the end, and the ranks report their shortened strides as
usual. If a rank has already begun a later epoch, its tasks no longer have their state of that boundary. The root then
makes the job roll back and repeat the epochs up to the end.
"""

from __future__ import annotations

import struct

from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.messages import Send, Topic
from taskgraph.core.protocol.strides import UNBOUNDED, Repeat
from taskgraph.core.protocol.tree import TreePlace
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Rank

TOPICS = (Topic.HALT, Topic.HALTED, Topic.HALT_CONFIRMED)

_REPORT = struct.Struct("<qi?")


class HaltReport(NamedTuple):
    """The report that a rank, or a subtree of ranks, has reached the boundary `end`.

    Attributes
    ----------
    status
        The highest exit status that the tasks of these ranks requested in the epoch before `end`, or `NO_END`.
    has_overrun
        Whether one of these ranks has begun the epoch that follows the boundary `end`.
    """

    end: Epoch
    status: int = NO_END
    has_overrun: bool = False


class RankProgress(NamedTuple):
    """The progress of a rank's tasks: the newest boundary that they have reached, and the newest epoch they began."""

    reached: Epoch
    entered: Epoch


def has_reached(end: Epoch, progress: RankProgress) -> bool:
    """Return True if a rank may report that it has reached `end`, because its tasks cannot request an earlier end."""
    return progress.reached >= end


def has_overrun(end: Epoch, progress: RankProgress) -> bool:
    """Return True if the tasks of a rank no longer have the state of the boundary at which the job ends."""
    return progress.entered >= end


class Halting:
    """One rank's share of the work of agreeing on the end, in one generation.

    `advanced` and `receive` return the messages to send. On the root, they may also return a `Repeat`, which asks for
    the rollback.

    Attributes
    ----------
    end
        The earliest boundary at which a task is known to have asked to end the job, or `UNBOUNDED`.
    is_confirmed
        Whether the root has confirmed that the job ends at `end`, and that no epoch has to be repeated.
    """

    def __init__(self, place: TreePlace, *, has_tasks: bool) -> None:
        self._place, self._has_tasks = place, has_tasks
        self.end = UNBOUNDED
        self.is_confirmed = False
        self._asked = HaltReport(UNBOUNDED)
        self._reports: dict[Rank, HaltReport] = {}
        self._reported = UNBOUNDED

    @property
    def is_active(self) -> bool:
        """Whether a task is known to have asked to end the job."""
        return self.end != UNBOUNDED

    @property
    def limit(self) -> Epoch:
        """The first epoch that this rank must not begin. A rank without tasks has no state to lose, and no limit."""
        return self.end if self._has_tasks else UNBOUNDED

    def advanced(self, progress: RankProgress, asked: int = NO_END) -> list[Send | Repeat]:
        """Note that this rank has finished an epoch. `asked` is the exit status its tasks requested, or `NO_END`."""
        actions: list[Send | Repeat] = []
        if asked != NO_END:
            self._asked = HaltReport(progress.reached, asked)
            self._spread(progress.reached, None, actions)
        self._report(progress, actions)
        return actions

    def receive(self, source: Rank, topic: Topic, data: bytes, progress: RankProgress) -> list[Send | Repeat]:
        """Handle a message of a neighbor in the tree."""
        actions: list[Send | Repeat] = []
        report = HaltReport(*_REPORT.unpack(data))
        if topic is Topic.HALT_CONFIRMED:
            self._confirm(actions)
        elif topic is Topic.HALTED:
            self._reports[source] = report
        else:
            self._spread(report.end, source, actions)
        self._report(progress, actions)
        return actions

    def _spread(self, end: Epoch, source: Rank | None, actions: list[Send | Repeat]) -> None:
        if end < self.end:
            self.end, data = end, _REPORT.pack(*HaltReport(end))
            neighbors = (self._place.parent, *self._place.children)
            actions += [Send(rank, Topic.HALT, data) for rank in neighbors if rank is not None and rank != source]

    def _report(self, progress: RankProgress, actions: list[Send | Repeat]) -> None:
        """Report for the subtree once all its ranks have reached the earliest known end. Each end is reported once."""
        end = self.end
        reports = [report for report in self._reports.values() if report.end == end]
        if self._reported == end or len(reports) < len(self._place.children):
            return
        if self._has_tasks:
            if not has_reached(end, progress):
                return
            status = self._asked.status if self._asked.end == end else NO_END
            reports.append(HaltReport(end, status, has_overrun(end, progress)))
        self._reported = end
        status = max((report.status for report in reports), default=NO_END)
        merged = HaltReport(end, status, any(report.has_overrun for report in reports))
        if self._place.parent is not None:
            actions.append(Send(self._place.parent, Topic.HALTED, _REPORT.pack(*merged)))
        elif merged.has_overrun:
            actions.append(Repeat(end, status))
        else:
            self._confirm(actions)

    def _confirm(self, actions: list[Send | Repeat]) -> None:
        self.is_confirmed, data = True, _REPORT.pack(*HaltReport(self.end))
        actions += [Send(child, Topic.HALT_CONFIRMED, data) for child in self._place.children]
