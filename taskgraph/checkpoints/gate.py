"""Stop or pause a job: the gate stops the root at a boundary, before it begins the next epoch.

The other ranks need no message. An epoch is committed only when the root has finished it as well. So the other ranks
run at most the epoch that the root does not begin, and that epoch is not committed. While the gate is shut, the root
answers messages, so that snapshots reach their backups. A failure or the end of the job ends the wait.
"""

from __future__ import annotations

from taskgraph.ids import Epoch


class Gate:
    """Lets the checkpoint thread stop the main thread, which asks the gate before each epoch.

    Parameters
    ----------
    every
        Epochs between two snapshots. The gate stops only at boundaries with a snapshot, which a checkpoint needs.

    Attributes
    ----------
    is_awaited
        Whether a checkpoint waits for the next boundaries. A loop program then does not put them off.
    is_paused
        Whether the job stops at its next boundary to be launched again.
    begun
        The newest epoch that began in this generation; -1 if none has.
    waiting
        The boundary at which the main thread waits; None if it does not wait.
    """

    def __init__(self, every: int) -> None:
        self._every = every
        self.is_shut = self.is_awaited = self.is_paused = False
        self.begun: Epoch = -1
        self.waiting: Epoch | None = None
        self._passes: Epoch = -1

    @property
    def last(self) -> Epoch | None:
        """The boundary with a snapshot before the current epoch; None if no epoch has begun in this generation."""
        return None if self.begun < 0 else self.begun // self._every * self._every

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
        self.begun, self.waiting = -1, None

    def may_begin(self, epoch: Epoch) -> bool:
        """Return True if the main thread may begin an epoch, and note that it does. If False, it must ask again."""
        if (self.is_paused or (self.is_shut and epoch != self._passes)) and epoch % self._every == 0:
            self.waiting = epoch
            return False
        self.begun, self.waiting = epoch, None
        return True
