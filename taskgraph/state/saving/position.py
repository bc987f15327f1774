"""Compute where a training epoch continues when a job resumes on another number of ranks.

In this module, an *epoch* is one pass over a data set, and a *step* consumes one global batch. With another number of
ranks the global batch size may change, so the saved step number no longer marks the same sample. The step is converted
so that no sample is skipped. If that is impossible, the epoch starts over.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.state.registry.adapter import libraries
from taskgraph.state.saving.sources import innermost, within_source

log = logging.getLogger(__name__)


class Batching(NamedTuple):
    """How a loader distributes an epoch's samples over the ranks.

    After ``n`` steps the ranks together have consumed the first ``n * samples`` of one sequence.

    Attributes
    ----------
    samples
        The global batch size, or 0 if there is no such sequence, as when each rank has its own data.
    steps, total
        The number of steps and of samples in an epoch.
    order
        A string that is the same for two loaders if they have the same sequence in the same epoch.
    """

    samples: int = 0
    steps: int = 0
    total: int = 0
    order: str = ""

    def in_groups(self, batches: int) -> Batching:
        """Return the batching that results if each step consumes `batches` batches, as with gradient accumulation."""
        return self._replace(samples=self.samples * batches, steps=-(-self.steps // batches))


class EpochPosition(NamedTuple):
    """The position at which an epoch continues.

    Attributes
    ----------
    step, repeated
        The next step, and the number of samples that are processed a second time.
    why_again
        The reason why the epoch starts over, or an empty string if it does not.
    """

    step: int = 0
    repeated: int = 0
    why_again: str = ""


def batching_of(source: Iterable[Any]) -> Batching | None:
    """Return how the loaders within a loop's iterable distribute their samples, or None if it has no loader.

    If several loaders disagree, return an empty `Batching`.
    """
    if not libraries.batchings:
        return None
    found = {_first_batching_in(one) for one in innermost(source)} - {None}
    return None if not found else found.pop() if len(found) == 1 else Batching()


def _first_batching_in(source: object) -> Batching | None:
    answers = (find(one) for one in within_source(source) for find in libraries.batchings)
    try:
        return next((one for one in answers if one is not None), None)
    except Exception:  # harmless: at worst, a resume on another number of ranks starts the epoch over
        log.debug("an adapter cannot tell how a loader distributes its samples", exc_info=True)
        return Batching()


def least_batching(now: Batching, steps: int | None, ranks: int) -> Batching | None:
    """Estimate the old batching for a checkpoint that does not record it. Return None if that is not possible.

    The estimate is the smallest global batch size with which `ranks` ranks take `steps` steps per epoch. An
    underestimate only repeats samples, and skips none. There is no estimate for a single rank, which may have shuffled
    its samples in a different way.
    """
    if not steps or ranks == 1:
        return None
    least = now.total // (steps + 1) + 1  # the last batch may have been dropped
    return now._replace(samples=-(-least // ranks) * ranks, steps=steps)


def how_to_keep_batch(old: int, new: int, ranks: int, accumulation: int | None) -> str:
    """Return advice on how to get from the global batch size `new` back to `old`.

    `accumulation` is the number of accumulated batches per rank that `new` includes. It is None if the program's own
    loop does the accumulation, in which case `old` and `new` are the sizes without accumulation.
    """
    needed, rest = divmod(old * (accumulation or 1), new)
    if not rest and accumulation is None:
        return f"To keep the old size, accumulate gradients over {needed} times as many batches"
    if not rest:
        return f"To keep the old size, set the gradient accumulation to {needed} instead of {accumulation}"
    if old % ranks:
        return f"No accumulation keeps the old size, since {old} samples cannot be divided evenly among {ranks} ranks"
    per_rank = old // ranks
    batches = math.gcd(per_rank, accumulation or 1)
    advice = f"To keep the old size, use a batch size of {per_rank // batches} per rank"
    return advice if accumulation is None else f"{advice} and a gradient accumulation of {batches}"


def carried_over(step: int, then: Batching | None, now: Batching) -> EpochPosition:
    """Convert `step` from the batching `then` to `now`, so that no sample is skipped and the fewest are repeated.

    `then` is None if the old batching is not known.
    """
    if not step:
        return EpochPosition()
    if not now.samples or (then is not None and not then.samples):
        return EpochPosition(
            why_again="its loader is not known to divide one sequence of samples among the ranks, as with a "
            "DistributedSampler"
        )
    if then is None:
        return EpochPosition(why_again="the checkpoint does not record the batch size")
    if (then.total, then.order) != (now.total, now.order):
        return EpochPosition(why_again="its loader now has different samples or a different order")
    if step >= then.steps:
        return EpochPosition(now.steps)
    consumed = step * then.samples
    now_step = min(consumed // now.samples, now.steps)
    return EpochPosition(now_step, consumed - now_step * now.samples if now_step < now.steps else 0)
