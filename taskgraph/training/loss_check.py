"""Test the trainer's promise: that micro-batches add up to their batch.

The gradient of a few samples is compared with the gradients of their two halves, combined as the trainer combines
micro-batches. A difference counts only if rounding, chance and the order of the samples cannot explain it.
"""

from __future__ import annotations

import copy
import math
import resource
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import default_collate

from taskgraph.core.system.memory import available_memory
from taskgraph.state import random_state
from taskgraph.training.batches import Indices
from taskgraph.training.independent_samples import ConstantDraws, independent_samples
from taskgraph.training.loading import on_device, samples_of
from taskgraph.training.losses import Divisors, advice_on_difference, advice_on_weights, divisors_of, split_weight
from taskgraph.training.process import TrainingProcess

_TOLERANCE, _TOLERANCE_OF_16_BITS = 1e-3, 0.1
_MOST_SAMPLES = 8
_ATTEMPTS = 3
"""A few samples may happen to have the same length or class."""
_ENTRIES = 4096
"""About this many entries of each parameter's gradient are compared."""


class _Gradient(NamedTuple):
    """Some entries for each parameter, and what the loss of each micro-batch was divided by."""

    entries: list[Any]
    divisors: list[Divisors]


class LossCheck:
    """Runs the comparison in the process of task 0. Each call of the user's code gets its own `isolated` context."""

    def __init__(self, process: TrainingProcess, isolated: Callable[[], AbstractContextManager[object]]) -> None:
        self._process, self._recipe, self._isolated = process, process.recipe, isolated
        self._parameters = process.training.parameters
        self._has_drawn = False

    def run(self) -> None:
        """Warn if the halves do not add up. Say nothing if that cannot be decided."""
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        if self._parameters.device.type == "cpu" and available_memory() < peak / 2:
            return  # a device raises when its memory runs out, but the host would kill the rank
        with suppress(Exception), warnings.catch_warnings(action="ignore"):  # a loss may need a fixed batch size
            for attempt, indices in enumerate(self._choose_samples()):
                with self._isolated():
                    random_state.seed_all(attempt)
                    samples = _copy_of(samples_of(self._recipe.data, indices))  # augmented only once
                with independent_samples() as mode:
                    if self._find_difference(samples, mode):
                        return

    def _choose_samples(self) -> Iterator[Indices]:
        """Yield samples that share a batch in the first pass, since a sampler may group them by their length."""
        plan = self._process.training.batches
        steps = min(plan.steps_per_pass, self._recipe.steps)
        count = min(max(plan.batch_size // plan.tasks, 2), _MOST_SAMPLES)
        for attempt in range(_ATTEMPTS):
            step = steps * attempt // _ATTEMPTS
            batch = np.concatenate([plan.micro_batch(step, task)[0] for task in range(plan.tasks)])
            if len(batch) >= count:
                yield np.random.default_rng(attempt).choice(batch, count, replace=False)

    def _find_difference(self, samples: Sequence[Any], mode: ConstantDraws) -> bool:
        """Return whether the halves differ from the whole, and warn if the loss is the reason."""
        middle = len(samples) // 2
        for is_precise in False, True:  # rounding that flips a few ReLUs can make several percent
            mode.is_precise = is_precise
            whole, halves = self._gradient([samples]), self._gradient([samples[:middle], samples[middle:]])
            found = distance(whole.entries, halves.entries)
            if found <= _TOLERANCE and advice_on_weights(halves.divisors):
                self._process.compares_divisors = False  # they look wrong, but the loss makes up for that
            if not found > (_TOLERANCE_OF_16_BITS if mode.has_16_bits else _TOLERANCE):
                return False
        control = self._gradient([[samples[1], samples[0], *samples[2:]]], seed=1)
        if distance(whole.entries, control.entries) < found / 100 and not (self._has_drawn or mode.is_incomplete):
            self._process.warn("loss", advice_on_difference(found, len(samples)))
        return True

    def _gradient(self, micro_batches: Sequence[Sequence[Any]], seed: int = 0) -> _Gradient:
        terms, divisors, total = [], [], 0.0
        for samples in micro_batches:
            with self._isolated():
                batch, returned = self._forward(samples, seed)
                loss, weight = split_weight(returned, "loss")
                if weight is None:
                    weight = len(samples)
                    divisors.append(divisors_of(loss, batch, len(samples)))
                if weight:
                    if loss.requires_grad:
                        loss.backward()
                    gradients = (self._parameters.by_name[name].grad for name in self._parameters.owners)
                    terms.append([weight * _entries_of(gradient) for gradient in gradients])
                    total += weight
        return _Gradient([sum(column) / total for column in zip(*terms, strict=True)], divisors)

    def _forward(self, samples: Sequence[Any], seed: int) -> tuple[Any, Any]:
        """Return a batch, and its loss without autocast."""
        random_state.seed_all(seed)
        before = _positions_outside_torch()
        batch = (self._recipe.collate or default_collate)(_copy_of(samples))  # either function may write to them
        returned = self._recipe.loss(self._recipe.model, on_device(batch, self._parameters.device))
        self._has_drawn |= _positions_outside_torch() != before
        return batch, returned


def distance(one: Sequence[Any], other: Sequence[Any]) -> float:
    """Return the largest relative difference of any parameter, or NaN without a finite, nonzero gradient."""
    differences = np.array([np.linalg.norm(x - y) for x, y in zip(one, other, strict=True)])
    sizes = np.array([max(np.linalg.norm(x), np.linalg.norm(y)) for x, y in zip(one, other, strict=True)])
    if not 0 < (total := np.linalg.norm(sizes)) < math.inf:
        return math.nan
    # Some gradients consist only of rounding errors, such as that of the bias of attention's keys.
    return float((differences / (sizes + 0.01 * total)).max())


def _entries_of(gradient: Any) -> Any:
    if gradient is None:
        return np.zeros(1)
    flat = (gradient._values().sum(0) if gradient.is_sparse else gradient).detach().flatten()
    entries = flat[:: len(flat) // _ENTRIES | 1].cpu()
    return entries.to(torch.promote_types(entries.dtype, torch.float64)).numpy(force=True)


def _positions_outside_torch() -> dict[str, object]:
    return {name: position for name, position in random_state.positions().items() if "torch" not in name.lower()}


class _CloningTensors(TorchFunctionMode):  # type: ignore[misc]
    """Keeps ``deepcopy`` from copying the whole data set of which a sample is a view."""

    def __torch_function__(self, function: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        if function is torch.Tensor.__deepcopy__:
            return args[0].detach().clone().requires_grad_(args[0].requires_grad)
        return function(*args, **kwargs or {})


def _copy_of(samples: Any) -> Any:
    with _CloningTensors():
        return copy.deepcopy(samples)
