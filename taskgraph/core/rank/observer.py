"""The interface through which a rank reports to the user.

The engine calls an `Observer` with progress, recoveries and failures, and does not depend on how they are displayed.
"""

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
    """Receives the job's progress on the rank of task 0, and the job's failure on exactly one rank.

    No method may raise an exception, because the callers include threads that the job depends on.
    """

    def position(self, epochs: Epoch) -> JobPosition:
        """Return the job's position after `epochs` finished epochs. Called on each rank, from any thread."""

    def own_progress(self, epochs: Epoch) -> OwnProgress | None:
        """Return the progress after `epochs` in the job's own unit, such as a pool's calls. None if it has none."""

    def progress(self, epochs: Epoch) -> None:
        """Show that `epochs` epochs are finished. Called periodically, from any thread."""

    def follow_gaps(self, gaps: Callable[[], Sequence[str]], doubts: Callable[[], Sequence[str]]) -> None:
        """Register two functions that add caveats to the summary of survived failures.

        `gaps` returns the state that is not protected, and `doubts` returns the state that is possibly not protected.
        """

    def follow(self, curves: Callable[[], Iterable[Curve]]) -> None:
        """Register a function that returns the logged curves. Their newest values are shown with the progress."""

    def resumes(self, checkpoint: Name, where: str, *, is_over: bool) -> None:
        """Show that the job resumes from an earlier run's checkpoint, or, if `is_over`, only returns its results."""

    def relaunched(self, number: int, decision: Decision) -> None:
        """Show that the job was launched again, for the `number`th time, and where it resumes."""

    def recovered(self, recovered: Recovered) -> None:
        """Show that ranks were lost and that the job continues, or that tasks have moved."""

    def event_of(self, recovered: Recovered) -> Event | None:
        """Return the record's event for a recovery or a move, or None for a generation that only prepares a move."""

    def advise(self, text: str) -> None:
        """Show how the job could be faster."""

    def noticed(self, event: Event, record: Record) -> None:
        """Warn that a boundary, described by `event`, has taken a long time."""

    def uses_final_record(self, record: Record) -> bool:
        """Return True if the job's final record will be printed or stored."""

    def closed(self, record: Record, kept_at: str | None) -> None:
        """Show how the job has spent its time, and where its record is stored."""

    def survived(self, ledger: Ledger, position: JobPosition) -> None:
        """Show, at the end of a job that has had failures, a summary of them."""

    def failed(self, ending: Ending) -> None:
        """Show that the job has failed. Called only once, on one rank."""

    def close(self) -> None:
        """Release the terminal: the job is over on this rank."""
