"""Where an epoch goes on when its samples are dealt to another number of ranks."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from taskgraph.state.adapter import libraries
from taskgraph.state.sources import innermost, within_source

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
        """Return the same for steps that take so many batches each."""
        return self._replace(samples=self.samples * batches, steps=-(-self.steps // batches))


class EpochPosition(NamedTuple):
    """Where an epoch goes on.

    Attributes
    ----------
    step, repeated
        The next step, and how many samples come a second time.
    why_again
        Why the epoch begins again. Empty: it does not.
    """

    step: int = 0
    repeated: int = 0
    why_again: str = ""


def batching_of(source: Iterable[Any]) -> Batching | None:
    """Return how the loaders within the iterable of a loop deal their samples. None: it has no loader."""
    if not libraries.batchings:
        return None
    found = {_first_in(one) for one in innermost(source)} - {None}
    return None if not found else found.pop() if len(found) == 1 else Batching()


def _first_in(source: object) -> Batching | None:
    answers = (find(one) for one in within_source(source) for find in libraries.batchings)
    try:
        return next((one for one in answers if one is not None), None)
    except Exception:  # the answer serves only a resume on other ranks, which then begins the epoch again
        log.debug("an adapter cannot tell how a loader distributes its samples", exc_info=True)
        return Batching()


def least_batching(now: Batching, steps: int | None, ranks: int) -> Batching | None:
    """Return the smallest global batch with which so many ranks make so many steps, for a checkpoint that has none.

    No sample is skipped if it is too small. One process may have shuffled in another way.
    """
    if not steps or ranks == 1:
        return None
    least = now.total // (steps + 1) + 1  # the last batch may have been dropped
    return now._replace(samples=-(-least // ranks) * ranks, steps=steps)


def how_to_keep_batch(old: int, new: int, ranks: int, accumulation: int | None) -> str:
    """Return advice on how to get the old global batch size back.

    `accumulation` is the number of batches that `new` includes for each rank. None: the program's loop decides how
    many it accumulates, so `old` and `new` are those of a single batch.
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
    """Return the position at which no sample is skipped, and the fewest repeat. `then` is None if it is not known."""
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
