"""Stop or pause a job: the gate stops the root at a boundary, before it begins the next epoch.

The other ranks need no message. An epoch is committed only when the root has finished it as well. So the other ranks
run at most the epoch that the root does not begin, and that epoch is not committed. (With a lookahead they run
further, and none of that is committed either.) While the gate is shut, the root
answers messages, so that snapshots reach their backups. A failure or the end of the job ends the wait.

Where snapshots are paced, the gate also tells the root to vote for those that a stop or a checkpoint needs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from taskgraph.core.protocol.snapshot_plan import SnapshotPlan
from taskgraph.ids import Epoch


class Gate:
    """Lets the checkpoint thread stop the main thread, which asks the gate before each epoch.

    The main thread writes `plan`, `begun` and `waiting`, and the checkpoint thread `is_shut` and `is_awaited`. The
    sidecar sets `is_paused`, which the main thread renews in each generation. Either may call `let_pass`.

    Parameters
    ----------
    every
        Epochs between two snapshots; None: they are paced. The gate stops only at boundaries with a snapshot, which a
        checkpoint needs.
    checkpoint_every
        Epochs between two checkpoints; None: a time decides, or there are none.
    stride
        With a lookahead, only the multiples of this number are sure to lie between two strides, and so can be saved.

    Attributes
    ----------
    plan
        Returns the boundaries with a snapshot. Where they are paced, the worker knows them.
    is_awaited
        Whether a checkpoint waits for the next boundaries. A loop program then does not put them off.
    is_paused
        Whether the job stops at its next boundary to be launched again.
    begun
        The newest epoch that began in this generation, or the first that was not committed then; -1 if none has.
    waiting
        The boundary at which the main thread waits; None if it does not wait.
    """

    def __init__(self, every: int | None, checkpoint_every: int | None = None, stride: int = 1) -> None:
        self._stride = stride
        self._is_paced = every is None
        self._checkpoint_every = checkpoint_every
        self.plan: Callable[[], SnapshotPlan] = partial(SnapshotPlan, every)
        self._reserved: Epoch = -1
        self._voted_on: Epoch = -1
        self.is_shut = self.is_awaited = self.is_paused = False
        self.begun: Epoch = -1
        self.waiting: Epoch | None = None
        self._passes: Epoch = -1

    @property
    def last(self) -> Epoch | None:
        """The boundary with a snapshot before the current epoch; None if no epoch has begun in this generation."""
        return None if self.begun < 0 else self.plan().newest(self.begun)

    def reserve(self, boundary: Epoch) -> Epoch:
        """Make sure of a snapshot for a checkpoint, at this boundary or as soon after it as possible. Return where."""
        if not self._is_paced:
            return boundary
        while True:  # the main thread writes `_voted_on` first and reads `_reserved` then, so one of us sees the other
            boundary = self._reserved = -(-boundary // self._stride) * self._stride
            if boundary > self._voted_on:
                return boundary
            boundary = self._voted_on + 1

    def wants(self, boundary: Epoch) -> bool:
        """Return True if a stop or a checkpoint needs a snapshot of the boundary on which the main thread votes."""
        self._voted_on = boundary
        if self._checkpoint_every is not None and boundary % self._checkpoint_every == 0:
            return True
        return boundary == self._reserved or self.is_shut or self.is_paused

    def shut(self) -> None:
        """Stop the main thread before the next epoch that starts with a snapshot."""
        self.is_shut = True

    def open(self) -> None:
        """Let the job continue."""
        self.is_shut = False

    def let_pass(self, boundary: Epoch) -> None:
        """Do not stop at this boundary, although the gate is shut."""
        self._passes = boundary

    def entered(self) -> None:
        """Reset the state, as the rank has adopted a new generation."""
        self.begun, self.waiting, self._voted_on = -1, None, -1

    def may_begin(self, epoch: Epoch, committed: Epoch | None = None) -> bool:
        """Return True if the main thread may begin an epoch, and note that it does. If False, it must ask again.

        `committed` is the boundary up to which all epochs are committed, if that may be below `epoch`. No checkpoint
        may be written of a later one.
        """
        if committed is None or committed > epoch:  # a call of `min` would take longer than the rest of this method
            committed = epoch
        if (self.is_paused or (self.is_shut and epoch != self._passes)) and self.plan().is_due(epoch):
            self.waiting = epoch if committed == epoch else None
            return False
        self.begun, self.waiting = committed, None
        return True
