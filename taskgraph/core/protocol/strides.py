"""Group epochs into strides, so that the option ``lookahead`` can let a rank run ahead of the commits.

Without a lookahead, a rank waits after each epoch until all ranks have finished it. With a lookahead, the ranks commit
several epochs at once, a *stride*, and each rank runs the next stride while that commit is in flight. The rest of the
protocol is unchanged, with strides in place of epochs: a rank takes snapshots only between strides, votes once per
stride, and has at most one report in flight. A stride thus needs only one commit, however short its epochs are.

1. All ranks can compute the strides without communication. Strides end at multiples of the stride length, and at
   multiples of the fixed snapshot interval (the *grid*) if there is one.
2. A rank finishes a stride only once the previous stride is committed (`may_finish`), because that commit says whether
   the current stride ends with a snapshot. A rank is therefore at most two strides minus one epoch beyond the last
   commit.
3. A generation begins in *lockstep*, with strides of one epoch and a wait after each. It stays in lockstep during the
   first audits for unprotected state, and while the job repeats epochs (`Repeat`). It returns to lockstep permanently
   if a rank finds unprotected state, because epochs that have run ahead could then not be undone.
4. If a rank has entered epoch e, this proves only that the epochs before ``e - lookahead`` are committed
   (`known_committed`).

Epochs that have run ahead may turn out to lie beyond the end of the job (`core.protocol.halting`), or beyond an error.
The job then rolls back to a snapshot, as for a move, and repeats the epochs up to that point in lockstep.
"""

from __future__ import annotations

from taskgraph.core.protocol.inventory import NO_END
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch

UNBOUNDED: Epoch = 2**62
"""A boundary that no job reaches. It is also the watermark of a rank without tasks, which must not limit a minimum."""

LONGEST_STRIDE = 64
"""The maximum number of epochs in a stride. A rank's report has a 64-bit field with one bit for each of them."""

AUDITED_EPOCHS = 5
"""The number of lockstep epochs that begin a generation: four with audits, and one to distribute their findings."""


def stride_length(lookahead: int) -> int:
    """Return the number of epochs in a stride, so that no rank gets more than `lookahead` epochs ahead."""
    return min(max((lookahead + 1) // 2, 1), LONGEST_STRIDE)


def shortened(lookahead: int, epochs: int) -> int:
    """Return a lookahead whose strides have at most `epochs` epochs.

    The new stride length divides the old one, so a boundary that was reserved for a checkpoint still lies between two
    strides.
    """
    length = stride_length(lookahead)
    return 2 * max(part for part in range(1, max(epochs, 1) + 1) if length % part == 0) - 1


def may_finish(start: Epoch, committed: Epoch) -> bool:
    """Return True if a rank may report the stride that begins at `start`: all earlier epochs must be committed."""
    return committed >= start


def error_counts(epoch: Epoch, committed: Epoch) -> bool:
    """Return True if an error in `epoch` can be acted on, because all earlier epochs are committed.

    Otherwise the job may still end in one of those earlier epochs, in which case `epoch` should never have run.
    """
    return epoch <= committed


def known_committed(entered: Epoch, lookahead: int) -> Epoch:
    """Return the boundary up to which all epochs must be committed, given that a rank has `entered` this epoch."""
    return entered - lookahead


class Repeat(NamedTuple):
    """Epochs that have run ahead, and that a generation repeats in lockstep.

    Attributes
    ----------
    until
        The boundary up to which the generation stays in lockstep.
    status
        The status with which the job ends at `until`, regardless of which tasks call ``shutdown`` during the
        repetition. `NO_END` if the job continues.
    """

    until: Epoch
    status: int = NO_END


class Strides(NamedTuple):
    """The strides of a generation.

    Attributes
    ----------
    length
        The maximum number of epochs in a stride.
    grid
        The fixed number of epochs between snapshots, or 0 if there is none. Strides also end at its multiples.
    start, stop
        Ranks run ahead at the boundaries in ``range(start, stop)``, and are in lockstep at all others.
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
        """Return True if a rank that reaches `boundary` continues without waiting for its commit."""
        return self.start <= boundary < self.stop

    def is_lockstep(self, epoch: Epoch) -> bool:
        """Return True if all ranks wait for a commit both before and after `epoch`."""
        return not self.runs_ahead(epoch) and not self.runs_ahead(epoch + 1)

    def after(self, boundary: Epoch) -> Epoch:
        """Return the end of the stride that begins at a boundary."""
        if not self.runs_ahead(boundary):
            return boundary + 1
        end = min((boundary // self.length + 1) * self.length, self.stop)
        return min(end, (boundary // self.grid + 1) * self.grid) if self.grid else end

    def stopped_after(self, boundary: Epoch) -> Strides:
        """Return the strides after the commit up to `boundary` has ordered a return to lockstep.

        Lockstep begins one stride later. Ranks may already be in that stride, but none can finish it without this
        commit.
        """
        return self._replace(stop=min(self.stop, self.after(boundary)))


def lockstep_until(repeat: Repeat | None) -> Epoch:
    """Return the boundary up to which a generation stays in lockstep because it repeats epochs."""
    return 0 if repeat is None else repeat.until
