"""Combine what ``metrics`` returns for the micro-batches of an evaluation."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from taskgraph.errors import UsageError
from taskgraph.training.losses import split_weight


class Scores(NamedTuple):
    """The outputs of one task, by name.

    Attributes
    ----------
    sums
        The weighted sum of its means, and the sum of their weights.
    per_sample
        Its other outputs, by the number of their batch.
    """

    sums: dict[str, tuple[float, float]]
    per_sample: dict[str, dict[int, Any]]

    def add(self, returned: Any, batch: int, samples: int, *, joins: bool) -> None:
        """Add what ``metrics`` has returned. `joins`: the job has an ``after_eval`` for outputs with a dimension."""
        found, common_weight = split_weight(returned, "metrics")
        for name, output in (found if isinstance(found, Mapping) else {"loss": found}).items():
            value, weight = split_weight(output, f"metrics, for {name!r},")
            if torch.is_tensor(value):
                value = value.detach().to("cpu", copy=True)
            shape = (len(value),) if isinstance(value, list) else tuple(getattr(value, "shape", ()))
            if shape and joins:
                self.per_sample.setdefault(name, {})[batch] = value
                continue
            if math.prod(shape) != 1:
                raise UsageError(
                    f"metrics returned values of shape {shape} for {name!r}. Return their mean, or pass after_eval= to "
                    "get the values of all samples"
                )
            weight = next(one for one in (weight, common_weight, samples) if one is not None)
            total, weights = self.sums.get(name, (0.0, 0.0))
            self.sums[name] = total + (float(value) * weight if weight else 0.0), weights + weight


def means_of(tasks: Sequence[Scores]) -> dict[str, float]:
    """Return the weighted means over all tasks."""
    means = {}
    for name in dict.fromkeys(name for task in tasks for name in task.sums):
        totals, weights = zip(*(task.sums[name] for task in tasks if name in task.sums), strict=True)
        means[name] = sum(totals) / sum(weights) if any(weights) else math.nan
    return means


def joined(tasks: Sequence[Scores]) -> dict[str, Any]:
    """Return the outputs of all samples, in the order of the data."""
    outputs: dict[str, Any] = {}
    for name in dict.fromkeys(name for task in tasks for name in task.per_sample):
        numbered = [pair for task in tasks for pair in task.per_sample.get(name, {}).items()]
        parts = [part for _, part in sorted(numbered, key=lambda pair: pair[0])]  # stable, so tasks stay in order
        if isinstance(parts[0], list) or len({tuple(part.shape[1:]) for part in parts}) > 1:
            outputs[name] = [row for part in parts for row in part]  # as for batches that are padded differently
        else:
            outputs[name] = torch.cat(parts) if torch.is_tensor(parts[0]) else np.concatenate(parts)
    return outputs


def checked_metrics(returned: Any) -> dict[str, float]:
    """Return the metrics that ``after_eval`` has returned."""
    try:
        return {} if returned is None else {str(name): float(value) for name, value in returned.items()}
    except (AttributeError, TypeError, ValueError, RuntimeError):
        raise UsageError(f"after_eval must return a dict of numbers or None, not {returned!r:.80}") from None
