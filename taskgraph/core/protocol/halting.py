"""How a job with a lookahead finds the epoch in which it ends: the earliest one in which a task calls ``shutdown``.

The rank of that task stops within its stride, so it cannot report it, and others may wait for its next values. So its
request spreads over the commit tree at once, and every rank stops when it has reached that boundary. A slower rank may
still ask for an earlier one, which then spreads in the same way. Each rank reports up the tree when it has reached the
earliest boundary that it knows of. If all report the same one, no task has asked for an earlier end.

If all ranks are exactly there, the root confirms the end, and they report their shortened strides as usual. If one has
begun a further epoch, the state of its tasks is gone, and the root has the job repeat the epochs up to the end.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.messages import Send, Topic
from taskgraph.core.protocol.strides import UNBOUNDED, Repeat
from taskgraph.core.protocol.tree import TreePlace
from taskgraph.ids import Epoch, Rank

TOPICS = (Topic.HALT, Topic.HALTED, Topic.HALT_CONFIRMED)

_REPORT = struct.Struct("<qi?")


class HaltReport(NamedTuple):
    """Some ranks have reached a boundary.

    Attributes
    ----------
    status
        The highest status that their tasks have asked for in the epoch before it, or `NO_END`.
    has_overrun
        Whether one of them has begun the epoch after it.
    """

    end: Epoch
    status: int = NO_END
    has_overrun: bool = False


class RankProgress(NamedTuple):
    """How far the tasks of a rank have come: the boundary that they have reached, and the last epoch they entered."""

    reached: Epoch
    entered: Epoch


def has_reached(end: Epoch, progress: RankProgress) -> bool:
    """Return True if a rank may report an end: none of its tasks can ask for an earlier one any more."""
    return progress.reached >= end


def has_overrun(end: Epoch, progress: RankProgress) -> bool:
    """Return True if the tasks of a rank no longer have the state of the boundary at which the job ends."""
    return progress.entered >= end


class Halting:
    """The part of one rank, in one generation. Each method returns the messages to send, and on the root a `Repeat`.

    Attributes
    ----------
    end
        The earliest boundary that a task is known to have asked for, or `UNBOUNDED`.
    is_confirmed
        Whether the job ends there, and nothing has to be repeated.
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
        """Whether a task is known to have asked for the end."""
        return self.end != UNBOUNDED

    @property
    def limit(self) -> Epoch:
        """The first epoch that this rank must not begin. One without tasks has no state to lose, and goes on."""
        return self.end if self._has_tasks else UNBOUNDED

    def advanced(self, progress: RankProgress, asked: int = NO_END) -> list[Send | Repeat]:
        """Note that this rank has finished an epoch, in which its tasks may have asked for the end with a status."""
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
        """Report the subtree once for each end, when all of its ranks have reached that."""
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
