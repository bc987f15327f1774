"""How the option ``lookahead`` groups epochs into strides, and lets a rank run ahead of the commit.

Without a lookahead, a rank waits after each epoch until all ranks have finished it. With one, the ranks commit several
epochs at once, a *stride*, and each runs the next stride while that commit travels. Everything else in the protocol
stays as it is, with strides in place of epochs: a rank takes snapshots only between strides, votes once for each, and
has at most one report on its way. So a stride needs one commit, however short its epochs are.

Rule 1: all ranks know the strides without a message. They end at the multiples of their length and of the grid.
Rule 2: a rank finishes a stride only when the one before is committed (`may_finish`). That commit says whether the
stride ends with a snapshot. So a rank is at most two strides, less one epoch, beyond the last commit.
Rule 3: a generation begins in *lockstep*, with strides of one epoch and a wait after each. It stays so while the tasks
are first audited, and while the job repeats epochs (`Repeat`). It returns to that for good if a rank finds state that
is not protected: what has run ahead could then not be undone.
Rule 4: that a rank has entered an epoch proves only that those a lookahead earlier are committed (`known_committed`).

What has run ahead may turn out to be beyond the end of the job (`core.protocol.halting`), or beyond an error. The
job then goes back to a snapshot, as for a move, and repeats the epochs up to there in lockstep.
"""

from __future__ import annotations

from typing import NamedTuple

from taskgraph.core.protocol.inventory import NO_END
from taskgraph.ids import Epoch

UNBOUNDED: Epoch = 2**62
"""A boundary that no job reaches. It is also the watermark of a rank without tasks, which must not limit a minimum."""

LONGEST_STRIDE = 64
"""A report has one bit for each epoch of its stride."""

AUDITED_EPOCHS = 5
"""A generation runs so many epochs in lockstep: the four of the first audits, and one to spread their findings."""


def stride_length(lookahead: int) -> int:
    """Return the number of epochs in a stride, so that no rank gets more than `lookahead` epochs ahead."""
    return min(max((lookahead + 1) // 2, 1), LONGEST_STRIDE)


def shortened(lookahead: int, epochs: int) -> int:
    """Return a lookahead whose strides have at most `epochs` epochs.

    They divide the old ones, so a boundary that was reserved for a checkpoint still lies between two of them.
    """
    length = stride_length(lookahead)
    return 2 * max(part for part in range(1, max(epochs, 1) + 1) if length % part == 0) - 1


def may_finish(start: Epoch, committed: Epoch) -> bool:
    """Return True if a rank may report the stride that begins at `start`, when all below `committed` are committed."""
    return committed >= start


def error_counts(epoch: Epoch, committed: Epoch) -> bool:
    """Return True if an error in an epoch ends the job. An earlier epoch that is not committed may be the last one."""
    return epoch <= committed


def known_committed(entered: Epoch, lookahead: int) -> Epoch:
    """Return the boundary up to which all epochs are committed, given that a rank has entered an epoch."""
    return entered - lookahead


class Repeat(NamedTuple):
    """Epochs that have run ahead, and that a generation repeats in lockstep.

    Attributes
    ----------
    until
        The boundary up to which it does so.
    status
        The job ends there with this status, whichever task calls ``shutdown`` on the way. `NO_END`: it goes on.
    """

    until: Epoch
    status: int = NO_END


class Strides(NamedTuple):
    """The strides of a generation.

    Attributes
    ----------
    length
        The most epochs of a stride.
    grid
        The multiples of this number need a snapshot, so strides end there too; 0: there is none.
    start, stop
        Ranks run ahead at the boundaries from `start` to below `stop`. Before and after these, they are in lockstep.
    """

    length: int = 1
    grid: int = 0
    start: Epoch = 0
    stop: Epoch = 0

    @classmethod
    def of_generation(
        cls, lookahead: int, grid: int | None, boundary: Epoch, repeat: Repeat | None, epochs: int | None
    ) -> Strides:
        """Return the strides of a generation that resumes at `boundary`, in a job that ends after `epochs`."""
        if not lookahead:
            return cls()
        start = max(boundary + AUDITED_EPOCHS, lockstep_until(repeat) + 1)
        return cls(stride_length(lookahead), grid or 0, start, UNBOUNDED if epochs is None else epochs)

    def runs_ahead(self, boundary: Epoch) -> bool:
        """Return True if a rank that reaches a boundary goes on without waiting for its commit."""
        return self.start <= boundary < self.stop

    def is_lockstep(self, epoch: Epoch) -> bool:
        """Return True if no rank begins an epoch before the one before is committed, nor the next before this is."""
        return not self.runs_ahead(epoch) and not self.runs_ahead(epoch + 1)

    def after(self, boundary: Epoch) -> Epoch:
        """Return the end of the stride that begins at a boundary."""
        if not self.runs_ahead(boundary):
            return boundary + 1
        end = min((boundary // self.length + 1) * self.length, self.stop)
        return min(end, (boundary // self.grid + 1) * self.grid) if self.grid else end

    def stopped_after(self, boundary: Epoch) -> Strides:
        """Return the strides if lockstep is to return, as the commit up to a boundary has said.

        Ranks may be in the next stride already, but none can leave it without that commit.
        """
        return self._replace(stop=min(self.stop, self.after(boundary)))


def lockstep_until(repeat: Repeat | None) -> Epoch:
    """Return the boundary up to which a generation stays in lockstep because it repeats epochs."""
    return 0 if repeat is None else repeat.until
