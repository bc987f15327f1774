"""The interface between a rank's main thread and its sidecar."""

from __future__ import annotations

from collections.abc import Callable

from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Generation, Rank, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.ending import Ending, JobEnded
from taskgraph.protocol.history import History
from taskgraph.protocol.moves import Move
from taskgraph.protocol.retries import Retry

NAP_S = 0.0002
"""How long to sleep between two polls of MPI, which offers no event to wait for, in seconds."""


class Control:
    """How the worker receives decisions, and reports its progress.

    This class serves ranks that share one process, and so have only one generation. `RankControl` is that of MPI.
    """

    def next_decision(self, after: Generation, serve: Callable[[], bool]) -> tuple[Decision, History]:
        """Wait for the decision of a generation above `after`. Call `serve` repeatedly during the wait.

        Raises
        ------
        JobEnded
        """
        raise JobEnded(Ending(status=1, message="another rank has failed"))

    def restoring(self, decision: Decision) -> None:
        """Note that this rank begins to build the tasks that it takes over. That may take long, or fail."""

    def resumed(self, decision: Decision) -> None:
        """Note that this rank has adopted a generation and restored its state."""

    def fail(
        self,
        error: BaseException,
        task: TaskId | None,
        epoch: Epoch | None,
        generation: Generation,
        retry: Retry | None = None,
    ) -> None:
        """Report an error of user code or of the graph. Returns if a failure came first, or the job makes the `retry`.

        Raises
        ------
        JobEnded
        """
        raise error

    def conclude(self, generation: Generation, status: int) -> None:
        """Record that the job is over. Called on the root of the tree, before any rank leaves.

        Raises
        ------
        EpochAborted
            The job has ended in another way, or another generation has begun.
        """

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """Return True if an epoch may begin, and note that it does. Otherwise the worker answers messages and retries.

        With a lookahead this is asked only for the first epoch of a stride, and `committed` may be below it.

        Raises
        ------
        EpochAborted
            Another generation has begun, or the job has ended.
        """
        return True

    def needs_boundary(self) -> bool:
        """Return True if the next boundary shall come soon, for a checkpoint or the end of the job."""
        return False

    def wants_snapshot(self, boundary: Epoch) -> bool:
        """Return True if a stop or a checkpoint needs a snapshot of a boundary. Asked in each epoch of a paced job."""
        return False

    def ask_move(self, generation: Generation, move: Move) -> None:
        """Ask for a move, or for a repeat. The generation goes on until the move, or a failure, aborts it."""
        if move.disputed >= 0:  # the job cannot go on without going back
            raise UsageError(move.why)

    def beat(self) -> None:
        """Note that some rank has finished an epoch, although this one may have run ahead and wait."""

    def advise(self, text: str) -> None:
        """Tell the user how the job could be faster."""

    def finishing(self) -> None:
        """Note that the last epoch is finished. The worker calls this before ``exit`` of the tasks."""

    def fenced(self, by: Rank) -> None:
        """Handle the refusal of our message by a rank of a newer generation."""

    def lost(self, rank: Rank) -> None:
        """Handle the death of a rank, which the transport has detected."""
