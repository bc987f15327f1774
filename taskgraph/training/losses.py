"""Read what the user's loss function returns, and notice a loss that is not a mean over the samples.

`taskgraph.training.loss_check` tests that on a few samples. The divisors tell it where to look for ignored labels that
are too rare to be among those. They prove nothing if the loss has other parts, which may make up for them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from numbers import Real
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from taskgraph.errors import UsageError

_IGNORED_LABEL = -100
_MEAN, _SUM = 1, 2  # how autograd stores the argument ``reduction``
TO_ACCEPT = "To accept the difference, pass check_loss=False"


def split_weight(returned: Any, source: str) -> tuple[Any, float | None]:
    """Return the mean and the weight that a function has returned. The weight is None if there is only a mean."""
    if not (isinstance(returned, tuple) and len(returned) == 2):
        return returned, None
    mean, weight = returned
    if torch.is_tensor(weight) and weight.numel() == 1 and not weight.requires_grad:
        weight = weight.item()
    if not isinstance(weight, Real) or not 0 <= float(weight) < math.inf:
        raise UsageError(
            f"{source} returned a pair whose second item is {weight!r:.60}. That must be the weight of the first: a "
            "number of at least 0 without a gradient, such as the number of tokens"
        )
    return mean, float(weight)


def checked_loss(loss: Any) -> Any:
    """Return a loss in at least single precision, since bfloat16 would round its weight."""
    if not torch.is_tensor(loss) or loss.numel() != 1:
        what = f"a tensor of shape {tuple(loss.shape)}" if torch.is_tensor(loss) else f"a {type(loss).__name__}"
        raise UsageError(f"loss returned {what}: return the mean loss of the batch, as a tensor")
    return loss if loss.dtype in (torch.float32, torch.float64) else loss.float()


def nodes_of(loss: Any, through: str = "") -> Iterator[Any]:
    """Yield the nodes of an autograd graph. The search continues only below those whose names begin with `through`."""
    todo, seen = [loss.grad_fn], {None}
    while todo:
        if (node := todo.pop()) not in seen:
            seen.add(node)
            yield node
            if type(node).__name__.startswith(through):
                todo += (below for below, _ in node.next_functions)


class Divisors(NamedTuple):
    """What the loss of a micro-batch was divided by, per sample. For a mean over samples, all tasks have the same.

    Attributes
    ----------
    of_criteria
        The divisor of each cross entropy, which autograd has saved.
    of_labels
        For a compiled loss, which shows no criteria: the number of labels that count in each tensor of integers, and
        whether it has ignored ones.
    is_sum
        Whether a term has ``reduction="sum"``, and was not divided at all.
    is_bare
        Whether the loss is nothing but such a sum, or a cross entropy with class weights or ignored labels.
    """

    of_criteria: list[float]
    of_labels: list[tuple[float, bool]]
    is_sum: bool
    is_bare: bool = False


def divisors_of(loss: Any, batch: Any, samples: int) -> Divisors:
    """Look at a loss without a weight, before ``backward``."""
    nodes = list(nodes_of(loss))
    criteria = [node for node in nodes if type(node).__name__.startswith("NllLoss")]
    labels = []
    if not criteria and any(isinstance(node, torch.autograd.function.BackwardCFunction) for node in nodes):
        leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
        labels = [leaf != _IGNORED_LABEL for leaf in leaves if torch.is_tensor(leaf) and leaf.dtype is torch.int64]
    return Divisors(
        [float(node._saved_total_weight) / samples for node in criteria if node._saved_reduction == _MEAN],
        [(int(counts.sum()) / samples, not counts.all()) for counts in labels],
        any(getattr(node, "_saved_reduction", None) == _SUM for node in nodes_of(loss, through="AddBackward")),
        _is_bare(loss.grad_fn),
    )


def _is_bare(node: Any) -> bool:
    if getattr(node, "_saved_reduction", None) == _MEAN and type(node).__name__.startswith("NllLoss"):
        return bool(node._saved_total_weight != node._saved_target.numel())  # a random crop varies the size alone
    return getattr(node, "_saved_reduction", None) == _SUM


class Suspicion(NamedTuple):
    """Why the losses of two `tasks` seem not to add up, with the remedy."""

    text: str
    tasks: tuple[int, int]
    is_bare: bool


def suspicion_of(tasks: Mapping[int, Divisors]) -> Suspicion | None:
    """Compare the divisors of some tasks."""
    if len(tasks) < 2:
        return None
    numbers, is_bare = list(tasks), any(task.is_bare for task in tasks.values())
    if any(task.is_sum for task in tasks.values()):
        text = (
            "loss returns a sum (reduction='sum'), but the trainer averages the micro-batches, so the gradient is "
            f"about {len(tasks)} times smaller than in a plain loop. Divide the sum by the number of samples that loss "
            f"gets, and multiply it by batch_size to keep its scale. {TO_ACCEPT}"
        )
        return Suspicion(text, (numbers[0], numbers[1]), is_bare)
    columns: list[Sequence[float]] = list(zip(*(task.of_criteria for task in tasks.values()), strict=False))
    for labels in zip(*(task.of_labels for task in tasks.values()), strict=False):
        if any(has_ignored for _, has_ignored in labels):
            columns.append([count for count, _ in labels])
    for column in columns:
        if not math.isclose(low := min(column), high := max(column), rel_tol=0.01):
            text = (
                f"the loss is a mean over labels, but there are {low:.3g} per sample in one micro-batch and "
                f"{high:.3g} in another, as happens with ignored labels (-100), padding or class weights. The "
                "gradient is then not that of the whole batch. Let loss return its weight too, as in 'return loss, "
                f"(labels != -100).sum()' or 'return loss, class_weights[labels].sum()'. {TO_ACCEPT}"
            )
            return Suspicion(text, (numbers[column.index(low)], numbers[column.index(high)]), is_bare)
    return None
