"""Which samples each task gets in each step. That depends on the seed and the number of tasks, never on the ranks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

LONGEST_TABLE = 1 << 22
"""The order of more samples is computed index by index, and never stored."""
_ROUNDS = 8

Indices: TypeAlias = NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """Passes of `samples` samples in batches of `batch_size`, each of which is divided among `tasks` tasks.

    Attributes
    ----------
    seed
        Shuffles each pass. With None, the samples keep their order.
    sampler
        Returns the samples of a pass, given its number. It takes the place of shuffling.
    version
        A job keeps the version with which it began. Version 1 stores the order of any number of samples, may leave a
        task with a single sample, and lets a task without samples keep its buffers.
    """

    samples: int
    batch_size: int
    tasks: int
    seed: int | None = None
    drop_last: bool = False
    sampler: Callable[[int], Indices] | None = None
    version: int = 2

    @property
    def steps_per_pass(self) -> int:
        """The number of batches in a pass."""
        return self.samples // self.batch_size if self.drop_last else -(-self.samples // self.batch_size)

    def micro_batch(self, step: int, task: int) -> tuple[Indices, float]:
        """Return the indices of a task's samples, of which there may be none, and their share of the batch."""
        passes, batch = divmod(step, self.steps_per_pass)
        first = batch * self.batch_size
        size = min(self.batch_size, self.samples - first)
        start, stop = _cuts(size, self.batch_size, self.tasks, self.version)[task : task + 2]
        return self._samples_at(passes, first + start, first + stop), (stop - start) / size

    def _samples_at(self, passes: int, start: int, stop: int) -> Indices:
        if self.sampler is not None:
            return self.sampler(passes)[start:stop]
        if self.seed is None:
            return np.arange(start, stop)
        if self.samples <= LONGEST_TABLE or self.version == 1:
            return _order(self.samples, self.seed, passes)[start:stop]
        return permuted(np.arange(start, stop), self.samples, (self.seed, passes))


@lru_cache(8)
def _cuts(size: int, batch_size: int, tasks: int, version: int) -> tuple[int, ...]:
    """Return where the micro-batches of a batch begin and end. A short batch fills the first tasks."""
    cuts = [min(batch_size * task // tasks, size) for task in range(tasks + 1)]
    last = bisect_left(cuts, size) - 1
    if version > 1 and last > 0 and size - cuts[last] == 1 and batch_size >= 2 * tasks:
        # BatchNorm refuses a single sample. It gets a second one from its neighbor, or joins one that has only two.
        cuts[last] += -1 if cuts[last] - cuts[last - 1] > 2 else 1
    return tuple(cuts)


@lru_cache(2)  # workers load the next pass while this one ends
def _order(samples: int, seed: int, passes: int) -> Indices:
    return np.random.default_rng((seed, passes)).permutation(samples)


def permuted(positions: Indices, length: int, seed: tuple[int, ...]) -> Indices:
    """Return the items at some positions of a random permutation of ``range(length)``, without building it.

    A Feistel network permutes all numbers of an even number of bits, whatever its round function is. Applying it again
    to each result that is too large ("cycle walking") restricts it to the range, in at most four tries on average.
    """
    half = np.uint64(max(-(-(length - 1).bit_length() // 2), 1))
    mask = np.uint64((1 << int(half)) - 1)
    keys = np.random.SeedSequence(seed).generate_state(_ROUNDS, np.uint64)
    items, pending = positions.astype(np.uint64), np.arange(len(positions))
    while len(pending):
        left, right = items[pending] >> half, items[pending] & mask
        for key in keys:
            left, right = right, left ^ (_mixed(right + key) & mask)
        items[pending] = left << half | right
        pending = pending[items[pending] >= length]
    return items.astype(np.int64)


def _mixed(words: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Let the low bits of each word depend on all of its bits. The factors are those of SplitMix64."""
    for factor in 0xBF58476D1CE4E5B9, 0x94D049BB133111EB:
        words = words * np.uint64(factor)
        words ^= words >> np.uint64(32)
    return words
