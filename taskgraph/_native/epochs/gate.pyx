"""Stop or pause a job: the gate stops the root at a boundary, before it begins the next epoch.

The other ranks need no message. An epoch is committed only when the root has finished it as well. So the other ranks
run at most the epoch that the root does not begin, and that epoch is not committed. (With a lookahead they run
further, and none of that is committed either.) While the gate is shut, the root
answers messages, so that snapshots reach their backups. A failure or the end of the job ends the wait.

Where snapshots are paced, the gate also tells the root to vote for those that a stop or a checkpoint needs.
"""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t

from functools import partial

from taskgraph.core.protocol.snapshot_plan import SnapshotPlan


@cython.final
cdef class Gate:
    """Lets the checkpoint thread stop the main thread, which asks the gate before each epoch.

    The main thread writes `plan`, `is_guarded`, `begun` and `waiting`, and the checkpoint thread `is_shut` and
    `is_awaited`. The sidecar sets `is_paused`, which the main thread renews in each generation. Either may call
    `let_pass`.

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
    is_guarded
        Whether `taskgraph.core.rank.admission.Admission` has to be asked before each epoch, besides the gate.
    begun
        The newest epoch that began in this generation, or the first that was not committed then; -1 if none has.
    waiting
        The boundary at which the main thread waits; None if it does not wait.
    """

    def __init__(self, every, checkpoint_every=None, int64_t stride=1):
        self.is_paced, self.checkpoint_every, self.stride = every is None, checkpoint_every or 0, stride
        self.plan = partial(SnapshotPlan, every)
        self.reserved = self.voted_on = self.begun = self.passes = -1

    @property
    def last(self):
        """The boundary with a snapshot before the current epoch; None if no epoch has begun in this generation."""
        return None if self.begun < 0 else self.plan().newest(self.begun)

    def reserve(self, int64_t boundary):
        """Make sure of a snapshot for a checkpoint, at this boundary or as soon after it as possible. Return where."""
        if not self.is_paced:
            return boundary
        boundary = max(boundary, self.voted_on + 1)     # we hold the GIL, so the main thread cannot vote meanwhile
        self.reserved = -(-boundary // self.stride) * self.stride
        return self.reserved

    cdef bint wants(self, int64_t boundary) noexcept:
        """Return True if a stop or a checkpoint needs a snapshot of the boundary on which the main thread votes."""
        self.voted_on = boundary
        if self.checkpoint_every and boundary % self.checkpoint_every == 0:
            return True
        return boundary == self.reserved or self.is_shut or self.is_paused

    def shut(self):
        """Stop the main thread before the next epoch that starts with a snapshot."""
        self.is_shut = True

    def open(self):
        """Let the job continue."""
        self.is_shut = False

    def let_pass(self, int64_t boundary):
        """Do not stop at this boundary, although the gate is shut."""
        self.passes = boundary

    def entered(self):
        """Reset the state, as the rank has adopted a new generation."""
        self.begun, self.waiting, self.voted_on = -1, None, -1

    cpdef bint may_begin(self, int64_t epoch, int64_t committed=INT64_MAX) except -1:
        """Return True if the main thread may begin an epoch, and note that it does. If False, it must ask again.

        `committed` is the boundary up to which all epochs are committed, if that may be below `epoch`. No checkpoint
        may be written of a later one.
        """
        committed = min(committed, epoch)
        if (self.is_paused or (self.is_shut and epoch != self.passes)) and self.plan().is_due(epoch):
            self.waiting = epoch if committed == epoch else None
            return False
        self.begun, self.waiting = committed, None
        return True
