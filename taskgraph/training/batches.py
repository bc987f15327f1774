"""Which samples each task gets in each step. That depends on the seed and the number of tasks, never on the ranks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """Passes over `samples` samples in batches of `batch_size`, each of which is divided among `tasks` tasks."""

    samples: int
    batch_size: int
    tasks: int
    seed: int | None
    """None: the samples keep their order."""

    @property
    def steps_per_pass(self) -> int:
        """The number of batches in a pass. The last may be short."""
        return -(-self.samples // self.batch_size)

    def micro_batch(self, step: int, task: int) -> tuple[list[int], float]:
        """Return the indices of a task's samples, of which there may be none, and their share of the batch."""
        passes, batch = divmod(step, self.steps_per_pass)
        indices = _order(self.samples, self.seed, passes)[batch * self.batch_size :][: self.batch_size]
        own = indices[self.batch_size * task // self.tasks : self.batch_size * (task + 1) // self.tasks]
        return own.tolist(), len(own) / len(indices)

    def first_pass(self, task: int) -> Iterator[list[int]]:
        """Yield the micro-batches of a task in one pass, without an empty one."""
        return filter(None, (self.micro_batch(step, task)[0] for step in range(self.steps_per_pass)))


@lru_cache(2)  # for training and for evaluation
def _order(samples: int, seed: int | None, passes: int) -> NDArray[np.int64]:
    return np.arange(samples) if seed is None else np.random.default_rng((seed, passes)).permutation(samples)
