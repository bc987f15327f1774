"""The interface between a rank's main thread and its sidecar."""

from __future__ import annotations

from collections.abc import Callable

from taskgraph._native.epochs.gate import Gate
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending, JobEnded
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.reasons import Disagreement, Reason
from taskgraph.core.protocol.rollback import Verdict
from taskgraph.core.system.memory import available_memory
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Generation, Rank, TaskId

NAP_S = 0.0002
"""How long to sleep between two polls of MPI, which offers no event to wait for, in seconds."""


class Control:
    """How the worker receives decisions, and reports its progress.

    This base class is for ranks that share one process, and therefore have only one generation. Ranks under MPI use the
    subclass `RankControl`.

    Attributes
    ----------
    discards_epoch
        Whether the current epoch must not be committed, because a signal may have damaged it. The job is stopping.
    gate
        Tells which boundaries a stop or a checkpoint needs. While the gate is not guarded, `begins` is called only if
        the gate holds an epoch back. With None, `begins` is called in every epoch.
    """

    discards_epoch = False
    gate: Gate | None = None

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

    @property
    def has_etcd(self) -> bool:
        """Whether a request for a new generation can be answered."""
        return False

    def ending_of(self, error: BaseException, task: TaskId | None, epoch: Epoch | None) -> Ending | None:
        """Return how an error would end the job, or None if it does not count. In one process, raise it unchanged."""
        raise error

    def carry_out(self, verdict: Verdict, generation: Generation) -> None:
        """Act on the verdict about an error. This returns only if the job rolls back, or another failure came first.

        Raises
        ------
        JobEnded
        """

    def hold_epochs(self, seconds: float) -> None:
        """Keep any epoch from beginning for the given time."""

    def conclude(self, generation: Generation, status: int) -> None:
        """Record that the job is over. Called on the root of the tree, before any rank leaves.

        Raises
        ------
        EpochAborted
            The job has ended in another way, or another generation has begun.
        """

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """Return True if an epoch may begin, and note that it does. Otherwise the worker answers messages and retries.

        With a lookahead, this is called only for the first epoch of a stride, and `committed` may be lower.

        Raises
        ------
        EpochAborted
            Another generation has begun, or the job has ended.
        """
        return True

    def needs_boundary(self) -> bool:
        """Return True if the next boundary is needed soon, for a checkpoint or for the end of the job."""
        return False

    def unwritten_checkpoint(self) -> Epoch | None:
        """Return the boundary whose checkpoint files this rank has yet to write, or None."""
        return None

    def free_memory(self, *, is_shared: bool) -> int:
        """Return how many more bytes this rank may use. Pass `is_shared` if all ranks of its machine need as much."""
        return available_memory()

    def publish(self, footprint: Footprint, generation: Generation) -> None:
        """Publish the sizes of the tasks and the free memory of the hosts, for placing tasks in the next generation."""

    def announce_disk(self, text: str) -> None:
        """Tell the user why the job keeps its snapshots on disk, unless an earlier attempt has."""

    def ask_move(self, generation: Generation, reason: Reason) -> None:
        """Request a new generation. The current one continues until this request or a failure aborts it."""
        if isinstance(reason, Disagreement):  # the job cannot continue without rolling back
            raise UsageError(reason.why)

    def has_asked_move(self, generation: Generation) -> bool:
        """Return True if this rank has asked for a generation to replace `generation`."""
        return False

    def beat(self) -> None:
        """Note that some rank has finished an epoch, so this one is not hanging even if it has run ahead and waits."""

    def writing(self) -> None:
        """Note that this rank is waiting for a snapshot to reach the disk, which has its own timeout."""

    def advise(self, text: str) -> None:
        """Tell the user how the job could be faster."""

    def finishing(self) -> None:
        """Note that the last epoch is finished. The worker calls this before ``exit`` of the tasks."""

    def fenced(self, by: Rank) -> None:
        """Handle the news that a rank in a newer generation has rejected our message."""

    def lost(self, rank: Rank) -> None:
        """Handle the death of a rank, which the transport has detected."""
