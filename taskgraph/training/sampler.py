"""Ask the user's sampler for the samples of a pass, in a way that gives the same answer in every process."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Any

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.graph.random_streams import call_apart
from taskgraph.training.batches import Indices


class PassSampler:
    """Wraps the argument ``sampler``: a function of the number of a pass, or an iterable of indices.

    Attributes
    ----------
    length
        The number of samples in each pass.
    indices
        Returns the samples of a pass, and remembers them.
    """

    def __init__(self, source: Any, seed: int, samples: int) -> None:
        self.source, self._seed, self._samples = source, seed, samples
        first = self.draw(0)
        self.length = len(first)
        if not np.array_equal(first, self.draw(0)):
            raise UsageError(
                "sampler returned different indices in two calls for the first pass, so a failure would change the "
                "samples. Let it draw from the global generators, which the trainer seeds: remove its generator=, or "
                "pass a function that seeds a new generator with the number of the pass"
            )
        self.indices = lru_cache(2)(self._of_constant_length)

    def draw(self, passes: int) -> Indices:
        """Call the sampler with seeded global generators."""
        indices = call_apart((self._seed, "sampler", passes), partial(self._call, passes))
        if indices.ndim != 1 or indices.dtype.kind not in "iu" or not len(indices):
            raise UsageError(f"sampler must return a flat, non-empty sequence of indices, not {indices!r:.80}")
        if indices.min() < 0 or indices.max() >= self._samples:
            raise UsageError(
                f"sampler returned indices from {indices.min()} to {indices.max()}, but they must be from 0 to "
                f"{self._samples - 1}, since data has {self._samples} samples"
            )
        return indices.astype(np.int64)

    def _call(self, passes: int) -> Indices:
        if hasattr(self.source, "set_epoch"):
            self.source.set_epoch(passes)
        found = self.source(passes) if callable(self.source) else self.source
        if not hasattr(found, "__iter__"):
            raise UsageError(f"sampler must return a sequence of indices, not {found!r:.60}")
        return np.asarray(found) if hasattr(found, "shape") else np.array(list(found))

    def _of_constant_length(self, passes: int) -> Indices:
        indices = self.draw(passes)
        if len(indices) != self.length:
            raise UsageError(
                f"sampler returned {len(indices)} indices for pass {passes} and {self.length} for pass 0: return the "
                "same number for every pass"
            )
        return indices
