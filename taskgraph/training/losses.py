"""Read what the user's loss function returns, and notice a loss that is not a mean over the samples.

`taskgraph.training.loss_check` tests that on a few samples. The divisors cover what it cannot decide, such as a loss
with NumPy's noise, or ignored labels that are too rare to be among its samples.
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
_TO_ACCEPT = "To accept the difference, pass check_loss=False"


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
    """

    of_criteria: list[float]
    of_labels: list[tuple[float, bool]]
    is_sum: bool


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
    )


def advice_on_difference(difference: float, samples: int) -> str:
    """Return the warning for a relative difference between the gradient of some samples and that of their halves."""
    return (
        f"the micro-batches do not add up to the whole batch: the gradient of {samples} samples differs by up to "
        f"{100 * difference:.1f} % from the mean of their two halves, so a plain loop with this loss would get other "
        "gradients. If loss returns a sum, divide it by the number of samples that it gets, not by a constant, and "
        "multiply it by batch_size to keep its scale. If it is a mean over tokens, nodes or weighted classes, return "
        "(mean, denominator). If it relates samples to each other, as a contrastive loss does, use tasks=1 or write a "
        f"graph. {_TO_ACCEPT}"
    )


def advice_on_weights(tasks: Sequence[Divisors]) -> str | None:
    """Return a warning if the losses of some tasks do not add up to the loss of their whole batch."""
    if len(tasks) > 1 and any(task.is_sum for task in tasks):
        return (
            "loss returns a sum (reduction='sum'), but the trainer averages the micro-batches, so the gradient is "
            f"about {len(tasks)} times smaller than in a plain loop. Divide the sum by the number of samples that loss "
            f"gets, and multiply it by batch_size to keep its scale. {_TO_ACCEPT}"
        )
    columns: list[Sequence[float]] = list(zip(*(task.of_criteria for task in tasks), strict=False))
    for labels in zip(*(task.of_labels for task in tasks), strict=False):
        if any(has_ignored for _, has_ignored in labels):
            columns.append([count for count, _ in labels])
    for column in columns:
        if not math.isclose(min(column), max(column), rel_tol=0.01):
            return (
                f"the loss is a mean over labels, but there are {min(column):.3g} per sample in one micro-batch and "
                f"{max(column):.3g} in another, as happens with ignored labels (-100), padding or class weights. The "
                "gradient is then not that of the whole batch. Let loss return its weight too, as in 'return loss, "
                f"(labels != -100).sum()' or 'return loss, class_weights[labels].sum()'. {_TO_ACCEPT}"
            )
    return None
