"""Keep the record of a run up to date, and let it go on from that of an earlier attempt or run."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record import bounds, curves
from taskgraph.core.record.model import Carried, Event, Point, RankRecord, Record, State, Times
from taskgraph.core.record.status import Status
from taskgraph.ids import Rank, TaskId

LONG_S = 2.0
"""The shortest duration of a boundary that is worth reporting, in seconds."""


class Journal:
    """The record of the run that this process takes part in. Times are in seconds since 1970.

    Parameters
    ----------
    fresh
        The record of a job that begins now.
    earlier
        The record to go on from, if the job does not begin now.

    Attributes
    ----------
    record
        The record as it is now.
    """

    def __init__(self, fresh: Record, earlier: Record | None = None) -> None:
        self.record = fresh if earlier is None else _continued(earlier, fresh)
        self._ranks = {one.rank: one for one in self.record.ranks}
        # A rank counts from the start of its process, so within an attempt its status has all that was known before.
        is_same_attempt = earlier is not None and earlier.carried.attempt == fresh.carried.attempt
        self._before = {} if is_same_attempt else dict(self._ranks)
        self._longest_s = max((one.cost_s for one in self.record.events if one.kind == "boundary"), default=0.0)
        self._snapshots: int | None = None

    def adopt(self, decision: Decision) -> None:
        """Note which ranks live, and which tasks they have."""
        tasks: dict[Rank, list[tuple[TaskId, TaskId]]] = defaultdict(list)
        backups: dict[Rank, list[tuple[TaskId, TaskId]]] = defaultdict(list)
        for some, (primary, *others) in decision.layout.runs:
            for ranges in (tasks[primary], *(backups[rank] for rank in others)):
                start = ranges.pop()[0] if ranges and ranges[-1][1] == some.start else some.start
                ranges.append((start, some.stop))
        ranks = {rank: replace(one, is_live=False, tasks=(), backups=()) for rank, one in self._ranks.items()}
        for rank, host in decision.host_of.items():
            if rank not in ranks or ranks[rank].host != host:  # the times of another host say nothing of this one
                ranks[rank] = RankRecord(rank=rank, host=host)
                self._before.pop(rank, None)
            ranks[rank] = replace(ranks[rank], is_live=True, tasks=tuple(tasks[rank]), backups=tuple(backups[rank]))
        self._ranks = dict(sorted(ranks.items()))
        self.record = replace(self.record, ranks=tuple(self._ranks.values()))

    def advance(self, now: float, position: JobPosition, ledger: Ledger) -> None:
        """Note how far the job is. Before its loop it is where the record had it, not at step 0."""
        record = self.record
        if position.is_in_loop or (position.done and position.earlier + position.done >= self._steps):
            point = Point(now, position.earlier + position.done)
            record = replace(record, position=position, history=bounds.with_point(record.history, point))
        else:
            record = replace(record, position=replace(record.position, is_in_loop=False))
        self.record = replace(
            record,
            written_at=now,
            running_s=record.running_s + max(now - record.written_at, 0.0),
            lost_s=record.carried.lost_s + ledger.lost_s,
            failures=record.carried.failures + ledger.failures,
        )

    @property
    def _steps(self) -> int:
        return self.record.history[-1].steps if self.record.history else 0

    def note_snapshots(self, count: int, at: float) -> None:
        """Note how many boundaries with a snapshot lie before the current epoch, and when that has begun."""
        before, self._snapshots = self._snapshots, count
        if before is not None and count > before:
            self.record = replace(self.record, snapshot_at=at, boundaries=self.record.boundaries + count - before)

    def add(self, event: Event) -> bool:
        """Add an event. Return True if it is a long boundary, and much longer than those before."""
        is_news = self._is_news(event)
        if event.kind == "boundary":
            self._longest_s = max(self._longest_s, event.cost_s)
        elif event.kind == "checkpoint":
            self.record = replace(self.record, checkpoint_at=event.at, checkpoints=self.record.checkpoints + 1)
        self.record = replace(self.record, events=bounds.with_event(self.record.events, event))
        return is_news

    def take_in(self, status: Status) -> Event | None:
        """Take in what the ranks have told. Return a long boundary that is news."""
        for told in status.ranks:
            if (known := self._ranks.get(told.rank)) is not None and known.is_live:
                before = self._before[told.rank].sampled if told.rank in self._before else Times()
                self._ranks[told.rank] = replace(
                    told, tasks=known.tasks, backups=known.backups, sampled=before + told.sampled
                )
        self.record = replace(
            self.record,
            ranks=tuple(self._ranks.values()),
            variables=status.variables or self.record.variables,
            channels=status.channels or self.record.channels,
            task_times=status.task_times or self.record.task_times,
            curves=curves.continued(self.record.curves, status.curves),
            checkpoint_failure=status.checkpoint_failure,
            gaps=status.gaps if status.ranks else self.record.gaps,
        )
        for event in sorted(status.checkpoints, key=lambda one: one.at):
            if event.at > (self.record.checkpoint_at or 0.0):
                self.add(event)
        longest = status.boundary
        return longest if longest is not None and self._is_news(longest) and self.add(longest) else None

    def _is_news(self, event: Event) -> bool:
        return event.kind == "boundary" and event.cost_s >= max(LONG_S, 2 * self._longest_s)

    def end(self, state: State, message: str) -> None:
        """Note how the run has ended. One that was stopped is where its checkpoint is."""
        record = self.record = replace(self.record, state=state, ending=message[:1000])
        if state == "finished" and record.position.unit == "epoch":  # a lookahead may have run past the end
            self.record = replace(record, curves=curves.before(record.curves, record.position.done))
        for last in [one for one in record.events if one.kind == "checkpoint" and state == "stopped"][-1:]:
            self.record = replace(record, position=replace(record.position, done=last.step, where=last.where))


def _continued(earlier: Record, fresh: Record) -> Record:
    """Return the record with which an attempt begins. The pause before a resume does not count as running time."""
    is_same_run = earlier.carried.run == fresh.carried.run
    totals = earlier.carried if is_same_run else Carried(lost_s=earlier.lost_s, failures=earlier.failures)
    return replace(
        earlier,
        command=fresh.command,
        state="running",
        ending="",
        checkpoint=fresh.checkpoint,
        written_at=earlier.written_at if is_same_run else fresh.written_at,
        carried=replace(fresh.carried, lost_s=totals.lost_s, failures=totals.failures),
    )
