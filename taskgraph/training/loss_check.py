"""Test the trainer's promise: that micro-batches add up to their batch.

What a few samples give together is compared with what their two halves give, combined as the trainer combines
micro-batches. A finding ends the job, so a difference counts only if rounding, chance and the order of the samples
cannot explain it. An exception proves nothing either: the user's code may need a fixed batch size. Where draws hide
the exact values, many trials still show whether the result grows with the number of samples, as a sum does.
"""

from __future__ import annotations

import copy
import math
import resource
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, Generic, TypeVar

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import default_collate

from taskgraph.core.protocol.paths import listed
from taskgraph.core.system.memory import available_memory
from taskgraph.state.objects import random_state
from taskgraph.training.batches import Indices
from taskgraph.training.buffers import digests_of, have_common_changes
from taskgraph.training.evaluation import Scores, means_of
from taskgraph.training.independent_samples import ConstantDraws, independent_samples
from taskgraph.training.loading import on_device, samples_of
from taskgraph.training.losses import TO_ACCEPT, Divisors, Suspicion, divisors_of, split_weight, suspicion_of
from taskgraph.training.process import TrainingProcess

_TOLERANCE, _TOLERANCE_OF_16_BITS = 1e-3, 0.1
_MOST_SAMPLES = 8
_ATTEMPTS = 3
"""A few samples may happen to have the same length or class."""
_SEEDS = 20
"""So many seeds have to give the same result, since a few draws of a coin may agree by chance."""
_SMALLER, _LARGER = 0.6, 1.3
"""A sum is 2 times the mean of its halves, or the root of that if it consists of noise. These ratios lie in between."""
_FIRST_SCORE, _FULL_SCORE = 6, 36
"""A trial beyond a ratio scores 1, any other -2. A fair coin reaches the full score once in two million times."""
_ENTRIES = 4096
"""About this many entries of each parameter's gradient are compared."""

Result = TypeVar("Result")


class _Comparison(ABC, Generic[Result]):
    """Runs in the process of task 0. Each call of the user's code gets its own `isolated` context."""

    def __init__(self, process: TrainingProcess, isolated: Callable[[], AbstractContextManager[object]]) -> None:
        self._process, self._recipe, self._isolated = process, process.recipe, isolated
        self._parameters = process.training.parameters
        self._has_drawn = False
        self._undecided: set[str] = set()
        size = self._recipe.batches.batch_size // self._recipe.tasks
        # A half has a single sample only if a micro-batch does, since code may treat that case differently.
        self._count = 2 if size == 1 else min(max(size, 4), _MOST_SAMPLES)

    @abstractmethod
    def _measure(self, micro_batches: Sequence[Sequence[Any]], seed: int = 0) -> Result:
        """Return what the trainer would make of some micro-batches."""

    @abstractmethod
    def _distances(self, one: Result, other: Result) -> dict[str, float]:
        """Return the relative differences of two results, by name."""

    @abstractmethod
    def _size(self, result: Result, name: str) -> float:
        """Return the magnitude of a part of a result."""

    def _has_room(self) -> bool:
        """Return whether to try. A device raises when its memory runs out, but the host would kill the rank."""
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return self._parameters.device.type != "cpu" or available_memory() >= peak / 2

    def _differences(self, data: Any, groups: Iterable[Indices]) -> dict[str, float]:
        """Return the differences that some groups of samples prove."""
        found = []
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            for attempt, indices in enumerate(groups if self._has_room() else ()):
                samples = self._load(data, indices, attempt)
                with independent_samples() as mode:
                    found.append(self._compare(samples, mode))
                if found[-1] and not mode.has_16_bits:
                    return found[-1]
            # With 16 bits, rounding can flip an argmax in any one group.
            return {name: size for name, size in found[0].items() if all(name in one for one in found)}
        return {}

    def _compare(self, samples: Sequence[Any], mode: ConstantDraws) -> dict[str, float]:
        middle = len(samples) // 2
        for is_precise in False, True:  # rounding that flips a few ReLUs can make several percent
            mode.is_precise = is_precise
            whole = self._measure([samples])
            found = self._distances(whole, self._measure([samples[:middle], samples[middle:]]))
            tolerance = _TOLERANCE_OF_16_BITS if mode.has_16_bits else _TOLERANCE
            found = {name: size for name, size in found.items() if size > tolerance and name not in self._undecided}
            if not found or mode.normalizes_batch:
                return {}
        self._has_drawn |= mode.has_drawn
        for control, margin in self._controls(samples, mode):
            noise = self._distances(whole, control)
            self._undecided.update(name for name in found if not margin * noise.get(name, math.nan) < found[name])
            if self._undecided >= found.keys():
                break
        mode.jitter, mode.is_precise = None, False
        if proven := {name: size for name, size in found.items() if name not in self._undecided}:
            return proven
        if scaled := self._of_another_scale(samples, found) if self._has_drawn else []:
            self._undecided.difference_update(scaled)
        return {name: found[name] for name in scaled}

    def _controls(self, samples: Sequence[Any], mode: ConstantDraws) -> Iterator[tuple[Result, int]]:
        """Yield the whole with other draws, orders and rounding, and by how much a finding must exceed each change."""
        orders = [[samples[1], samples[0], *samples[2:]], [*samples[1:], samples[0]]]
        for seed, order in enumerate(orders + [list(samples)] * _SEEDS * self._has_drawn, 1):
            yield self._measure([order], seed), 10 if mode.has_16_bits else 100
        mode.jitter = torch.Generator()
        for _ in range(2):
            yield self._measure([samples]), 4

    def _of_another_scale(self, samples: Sequence[Any], names: Iterable[str]) -> list[str]:
        """Return those results whose whole is much larger than their halves' mean for most draws, or much smaller.

        Each trial has another order, so that an augmentation which mixes samples has the same partners in both.
        """
        scores, middle = {(name, up): _FIRST_SCORE for name in names for up in (True, False)}, len(samples) // 2
        for seed in range(5 * _FULL_SCORE):
            order = [samples[at] for at in np.random.default_rng(seed).permutation(len(samples))]
            results = self._measure([order], seed), self._measure([order[:middle], order[middle:]], seed)
            for name, up in scores:
                whole, halves = (self._size(result, name) for result in results)
                scores[name, up] += 1 if (whole > _LARGER * halves if up else whole < _SMALLER * halves) else -2
            scores = {key: score for key, score in scores.items() if score > 0}
            if not scores or max(scores.values()) >= _FULL_SCORE:
                break
        return [name for (name, _), score in scores.items() if score >= _FULL_SCORE]

    def _load(self, data: Any, indices: Indices, seed: int = 0) -> Any:
        with self._isolated():
            random_state.seed_all(seed)
            return _copy_of(samples_of(data, indices))  # augmented only once

    def _call(self, function: Callable[[Any, Any], Any], samples: Sequence[Any], seed: int = 0) -> tuple[Any, Any]:
        """Return a batch, and what a function returns for it without autocast."""
        random_state.seed_all(seed)
        before = _positions_outside_torch()
        batch = (self._recipe.collate or default_collate)(_copy_of(samples))  # either function may write to them
        returned = function(self._recipe.model, on_device(batch, self._parameters.device))
        self._has_drawn |= _positions_outside_torch() != before
        return batch, returned


class MetricsCheck(_Comparison[tuple[dict[str, float], list[dict[str, float]]]]):
    """Compares the means of an evaluation. A result has those of all its micro-batches, and those of each."""

    def run(self) -> None:
        """Refuse the metrics that are no means."""
        data, plan = self._recipe.eval_data, self._recipe.batches
        if len(data) <= plan.batch_size // plan.tasks:  # a single task evaluates it
            return
        count, generator = min(self._count, len(data)), np.random.default_rng(self._process.step.number)
        groups = generator.choice(len(data), (min(len(data) // count, _ATTEMPTS), count), replace=False)
        if found := self._differences(data, groups):
            self._process.refuse(
                "metrics",
                f"the metrics {listed(map(repr, found))} of the evaluation do not add up: the value of {count} samples "
                f"differs by up to {100 * max(found.values()):.1f} % from the mean of their two halves, so the result "
                "would depend on tasks=. Let metrics= return means over the samples, not sums or counts, and (mean, "
                "denominator) for a mean over tokens or weighted classes. For anything else, such as a root, a "
                "perplexity or F1, return means or a value for each sample, and compute it from those in after_eval. "
                f"{TO_ACCEPT}",
            )

    def _measure(
        self, micro_batches: Sequence[Sequence[Any]], seed: int = 0
    ) -> tuple[dict[str, float], list[dict[str, float]]]:
        parts = [Scores({}, {}) for _ in micro_batches]
        for scores, samples in zip(parts, micro_batches, strict=True):
            with self._isolated(), _evaluating(self._recipe.model):
                _, returned = self._call(self._recipe.metrics, samples, seed)
                scores.add(returned, 0, len(samples), joins=self._recipe.after_eval is not None)
        return means_of(parts), [means_of([part]) for part in parts]

    def _distances(self, one: Any, other: Any) -> dict[str, float]:
        distances = {}
        for name in (name for name in one[0] if name in other[0]):
            # The halves set the scale too, since signed values may cancel out.
            size = np.nanmax([abs(part.get(name, 0.0)) for part in (*one[1], *other[1])])
            distances[name] = abs(one[0][name] - other[0][name]) / (float(size) or 1.0)
        return distances

    def _size(self, result: Any, name: str) -> float:
        return float(abs(result[0].get(name, math.nan)))


class LossCheck(_Comparison[list[Any]]):
    """Compares gradients. A result has some entries for each parameter."""

    _divisors: Mapping[int, Divisors] = {}
    _is_misleading = False

    def run(self) -> None:
        """Refuse a loss whose halves do not add up."""
        if found := self._differences(self._recipe.data, self._choose_samples()):
            self._process.refuse(
                "loss",
                f"the micro-batches do not add up to the whole batch: the gradient of {self._count} samples differs by "
                f"up to {100 * found['loss']:.1f} % from the mean of their two halves, so a plain loop with this loss "
                "would get other gradients. If loss returns a sum, divide it by the number of samples that it gets, "
                "not by a constant, and multiply it by batch_size to keep its scale. If it is a mean over tokens, "
                "nodes or weighted classes, return (mean, denominator). If it relates samples to each other, as a "
                f"contrastive loss or unmasked padding does, use tasks=1 or write a graph. {TO_ACCEPT}",
            )

    def decide(self, suspicion: Suspicion) -> bool | None:
        """Return whether a suspicion about the current step is right, or None if its samples do not tell."""
        plan, step = self._process.training.batches, self._process.step.number
        one, other = (plan.micro_batch(step, task)[0] for task in suspicion.tasks)
        half = -(-min(len(one), len(other)) // 2)  # a group needs no more memory than a micro-batch
        groups = np.append(one[:half], other[:half]), np.append(one[-half:], other[-half:])
        if self._differences(self._recipe.data, groups):
            return True
        return False if self._is_misleading else None

    def check_hooks(self) -> None:
        """Refuse hooks of parameters that are not linear. The first gradients may be too small to be clipped."""
        names = []
        for name, parameter in self._parameters.by_name.items():
            if (parameter._backward_hooks or parameter._post_accumulate_grad_hooks) and self._has_room():
                with suppress(Exception), warnings.catch_warnings(action="ignore"):
                    names += [name] * any(self._bends(parameter, scale) for scale in (2.0**-10, 2.0**12))
        if names:
            self._process.refuse(
                "hooks",
                f"the hooks of {listed(names)} get the gradient of each micro-batch, and their results do not add up "
                "to that for the whole batch. Use clip_norm=, or change the gradients in a function that you pass to "
                f"optimizer.register_step_pre_hook. {TO_ACCEPT}",
            )

    def _bends(self, parameter: Any, scale: float) -> bool:
        generator, results = torch.Generator(), []
        one, other = (scale * (torch.rand(parameter.shape, generator=generator, device="cpu") - 0.5) for _ in range(2))
        for gradient in one, other, one + other:
            with self._isolated():
                parameter.backward(gradient.to(parameter, copy=True))
                results.append(_entries_of(parameter.grad))
        return distance([results[0] + results[1]], [results[2]]) > _TOLERANCE_OF_16_BITS

    def check_buffers(self) -> None:
        """Refuse buffers that gather a statistic of the samples, if later gradients depend on it."""
        plan, names = self._process.training.batches, []
        indices = np.concatenate([plan.micro_batch(0, task)[0] for task in range(2)])
        with suppress(Exception), warnings.catch_warnings(action="ignore"):
            samples = self._load(self._recipe.data, indices[: max(plan.batch_size // plan.tasks, 2)])
            with independent_samples() as mode:
                found = self._statistics_in_use(samples) if self._has_room() else []
            names = [] if self._has_drawn or mode.has_drawn or mode.normalizes_batch else found
        if names:
            self._process.refuse(
                "buffers",
                f"the loss depends on a statistic of earlier samples in the buffers {listed(names)}. Each task has its "
                "own copy, which sees only its own micro-batches, so a plain loop would get other gradients. Use "
                f"tasks=1, learn these values by their gradient, or write a graph that sums the updates. {TO_ACCEPT}",
            )

    def _statistics_in_use(self, samples: Sequence[Any]) -> list[str]:
        def after(samples: Sequence[Any]) -> dict[str, Any]:
            own: dict[str, Any] = {}
            with self._isolated(), self._process.training.buffers.replaced_by(own):
                self._call(self._recipe.loss, samples)
            return own

        def gradient(buffers: Mapping[str, Any]) -> list[Any]:
            with self._process.training.buffers.replaced_by(dict(buffers)):
                return self._measure([samples])

        base, first, last = after(samples), after([samples[-1], *samples[1:]]), after([*samples[:-1], samples[0]])
        names = [name for name in digests_of(base) if have_common_changes(base[name], first[name], last[name])]
        if not names:
            return []
        usual, other = gradient(base), gradient(base | {name: last[name] for name in names})
        return names if distance(usual, other) > 0 == distance(usual, gradient(base)) else []

    def _choose_samples(self) -> Iterator[Indices]:
        """Yield samples that share a batch in the first pass, since a sampler may group them by their length."""
        plan = self._process.training.batches
        steps = min(plan.steps_per_pass, self._recipe.steps)
        for attempt in range(_ATTEMPTS):
            step = steps * attempt // _ATTEMPTS
            batch = np.concatenate([plan.micro_batch(step, task)[0] for task in range(plan.tasks)])
            if len(batch) >= self._count:
                yield np.random.default_rng(attempt).choice(batch, self._count, replace=False)

    def _measure(self, micro_batches: Sequence[Sequence[Any]], seed: int = 0) -> list[Any]:
        terms, divisors, total = [], {}, 0.0
        for number, samples in enumerate(micro_batches):
            with self._isolated():
                batch, returned = self._call(self._recipe.loss, samples, seed)
                loss, weight = split_weight(returned, "loss")
                if weight is None:
                    weight = len(samples)
                    divisors[number] = divisors_of(loss, batch, len(samples))
                if weight:
                    if loss.requires_grad:
                        loss.backward()
                    gradients = (self._parameters.by_name[name].grad for name in self._parameters.owners)
                    terms.append([weight * _entries_of(gradient) for gradient in gradients])
                    total += weight
        self._divisors = divisors
        return [sum(column) / total for column in zip(*terms, strict=True)]

    def _distances(self, one: list[Any], other: list[Any]) -> dict[str, float]:
        found = distance(one, other)
        # The divisors of the halves look wrong, but the loss makes up for that.
        self._is_misleading |= found <= _TOLERANCE and suspicion_of(self._divisors) is not None
        return {"loss": found}

    def _size(self, result: list[Any], name: str) -> float:
        return math.hypot(*map(np.linalg.norm, result))


@contextmanager
def _evaluating(model: Any) -> Iterator[None]:
    """Set only the flags. A layer's own ``eval()`` may merge weights, which ``train()`` does not undo to the bit."""
    training = [module for module in model.modules() if module.training]
    try:
        for module in training:
            module.training = False
        with torch.no_grad():
            yield
    finally:
        for module in training:
            module.training = True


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
