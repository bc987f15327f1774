"""The interface to the code that shows a person how the job runs. Higher layers implement it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition, OwnProgress
from taskgraph.core.record.model import Curve, Event, Record
from taskgraph.core.watch.timeline import Recovered
from taskgraph.ids import Epoch


class Observer(Protocol):
    """Receives the progress of the job from the rank of task 0, and its failure from one rank.

    No method may raise an exception: the threads that keep the job alive call them.
    """

    def position(self, epochs: Epoch) -> JobPosition:
        """Return how far the job is, if so many epochs are finished. Called on each rank, by any thread."""

    def own_progress(self, epochs: Epoch) -> OwnProgress | None:
        """Return the same by the job's own count, or None if it has none."""

    def progress(self, epochs: Epoch) -> None:
        """Show that so many epochs are finished. Called now and then, by any thread."""

    def follow_gaps(self, gaps: Callable[[], Sequence[str]], doubts: Callable[[], Sequence[str]]) -> None:
        """Qualify the summary of survived failures if these return state that is not protected, or possibly not."""

    def follow(self, curves: Callable[[], Iterable[Curve]]) -> None:
        """Show the newest values of these curves with the progress."""

    def resumes(self, checkpoint: Name, where: str, *, is_over: bool) -> None:
        """Show that the job resumes from a checkpoint of an earlier run, or only returns its results."""

    def relaunched(self, number: int, decision: Decision) -> None:
        """Show that the job was launched again, for the `number`th time, and where it resumes."""

    def recovered(self, recovered: Recovered) -> None:
        """Show that ranks were lost and that the job goes on, or that tasks have moved."""

    def event_of(self, recovered: Recovered) -> Event | None:
        """Return a recovery or a move as the record has it. None: it has only prepared a move."""

    def advise(self, text: str) -> None:
        """Show how the job could be faster."""

    def noticed(self, event: Event, record: Record) -> None:
        """Show a long boundary."""

    def sums_up(self, record: Record) -> bool:
        """Return True if the last record of a job will be shown or kept."""

    def closed(self, record: Record, kept_at: str | None) -> None:
        """Show where the time of the job went, and where its record is kept."""

    def survived(self, ledger: Ledger, position: JobPosition) -> None:
        """Show, at the end of a job that has had failures, a summary of them."""

    def failed(self, ending: Ending) -> None:
        """Show that the job has failed. Called once in the job."""

    def close(self) -> None:
        """Release the terminal: the job is over on this rank."""
