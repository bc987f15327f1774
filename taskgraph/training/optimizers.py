"""The optimizer's step: divided among the tasks as in ZeRO (arXiv 1910.02054), or whole in each process."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch

from taskgraph.training.flat import Chunk, FlatGradient, as_tensor, memory_of

_ELEMENTWISE = "SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta", "ASGD", "Rprop"
_BITS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def is_elementwise(optimizer: Any) -> bool:
    """Return True if an optimizer gives the same result on slices. A subclass or a hook may need whole tensors."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    has_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    is_known = any(type(optimizer) is getattr(torch.optim, name) for name in _ELEMENTWISE)
    return is_known and not has_hooks and not any(parameter.is_complex() for parameter in parameters)


def step_whole(
    flat: FlatGradient, optimizer: Any, gradient: Any, used: Sequence[bool], clip_norm: float | None
) -> None:
    """Make a step of the optimizer itself."""
    for parameter, view, is_used in zip(flat.parameters, flat.views(gradient), used, strict=True):
        parameter.grad = view.to(parameter.dtype) if is_used else None
    if clip_norm is not None:
        torch.nn.utils.clip_grad_norm_(flat.parameters, clip_norm)
    optimizer.step()
    for parameter in flat.parameters:
        parameter.grad = None


def initial_states(flat: FlatGradient, optimizer: Any, task: int) -> list[dict[str, Any]]:
    """Return the optimizer's state for each chunk of a task. Most optimizers have none before their first step."""

    def sliced(name: str, value: Any, chunk: Chunk) -> Any:
        parameter = flat.parameters[chunk.parameter]
        if not torch.is_tensor(value) or value.shape != parameter.shape or name == "step":
            return copy.deepcopy(value)
        if value.stride() != parameter.stride():
            value = torch.empty_like(parameter, dtype=value.dtype).copy_(value)
        return memory_of(value)[chunk.in_parameter].clone()

    states = [(chunk, optimizer.state.get(flat.parameters[chunk.parameter], {})) for chunk in flat.rows[task]]
    return [{name: sliced(name, value, chunk) for name, value in state.items()} for chunk, state in states]


def squared_norm(flat: FlatGradient, task: int, row: Any) -> float:
    """Return the square of the norm of a task's row. Its chunks are added in double precision."""
    row = as_tensor(row)
    norms = [torch.linalg.vector_norm(row[chunk.in_row]) for chunk in flat.rows[task]]
    return float(torch.stack(norms).cpu().double().square().sum()) if norms else 0.0


def step_row(
    flat: FlatGradient, optimizer: Any, task: int, states: Sequence[Any], row: Any, used: Sequence[bool], scale: float
) -> None:
    """Make a step for the chunks of a task, and overwrite its row of the gradient with the bits that change.

    The new weights themselves would do. But they would overwrite a replica that has gone wrong, after it has spoiled a
    gradient, and before any comparison could show that. With XOR it stays different.
    """
    row, stand_in = as_tensor(row), copy.copy(optimizer)
    groups = {parameter: group for group in optimizer.param_groups for parameter in group["params"]}
    for chunk, state in zip(flat.rows[task], states, strict=True):
        if used[chunk.parameter]:  # otherwise its part of the row is zero, which changes nothing
            parameter, gradient = flat.parameters[chunk.parameter], row[chunk.in_row]
            weights = memory_of(parameter)[chunk.in_parameter].clone()
            weights.grad = (gradient if scale == 1 else gradient.mul_(scale)).to(weights.dtype)
            stand_in.param_groups = [groups[parameter] | {"params": [weights]}]
            stand_in.state = defaultdict(dict, {weights: state})
            stand_in.step()
            old, change = _bits(flat, chunk, row)
            torch.bitwise_xor(old, weights.view(old.dtype), out=change)


def apply_rows(flat: FlatGradient, rows: Sequence[Any]) -> None:
    """Change the weights by what `step_row` has left in the rows of all tasks."""
    for chunks, row in zip(flat.rows, map(as_tensor, rows), strict=True):
        for chunk in chunks:
            weights, change = _bits(flat, chunk, row)
            weights.bitwise_xor_(change)


def _bits(flat: FlatGradient, chunk: Chunk, row: Any) -> tuple[Any, Any]:
    """Return the weights of a chunk as integers, and as many of these in its part of a row, which may be wider."""
    weights = memory_of(flat.parameters[chunk.parameter])[chunk.in_parameter]
    integers = _BITS[weights.element_size()]
    return weights.view(integers), row[chunk.in_row].view(integers)[: len(weights)]
