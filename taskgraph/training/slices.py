"""The state of a divided optimizer, and how it is cut anew for another layout or joined for the user."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn, TypeAlias

import torch

from taskgraph.errors import CheckpointDamaged, UsageError
from taskgraph.training.layout import Chunk
from taskgraph.training.parameters import Parameters
from taskgraph.training.tensors import memory_of

Slices: TypeAlias = dict[Chunk, dict[str, Any]]
"""What ``optimizer.state`` would have for some chunks. Flat tensors have a value for each element."""

_SCALARS = "step", "mu_product", "eta", "mu"
"""The entries that belong to a parameter as a whole. For a scalar parameter, their shape does not tell."""


def address(slices: Slices, rows: Sequence[Sequence[Chunk]]) -> dict[int, Slices]:
    """Return those of some slices that each task needs for its new row."""
    wanted = defaultdict(list)
    for task, row in enumerate(rows):
        for name, start, stop in row:
            wanted[name].append((task, start, stop))
    mail = defaultdict[int, Slices](dict)
    for (name, first, last), state in slices.items():
        for task, start, stop in wanted[name]:
            if start < last and first < stop:
                mail[task][name, first, last] = state
    return dict(mail)


def cut_row(row: Sequence[Chunk], received: Iterable[Slices], parameters: Parameters) -> Slices:
    """Return the slices of a row: from those of an earlier layout, or else from the optimizer's own state."""
    by_name = _by_name(received)
    for name in {name for name, _, _ in row} - by_name.keys():
        by_name[name] = _of_optimizer(name, parameters)
    return {chunk: _joined(chunk, by_name[chunk[0]], parameters) for chunk in row if by_name[chunk[0]]}


def return_to_optimizers(received: Iterable[Slices], parameters: Parameters) -> None:
    """Join the slices of all tasks, and put them into ``optimizer.state``."""
    by_name = _by_name(received)
    for name in sorted(by_name.keys() & parameters.owners.keys()):
        parameter, (optimizer, _) = parameters.by_name[name], parameters.owners[name]
        state = _joined((name, 0, parameter.numel()), by_name.pop(name), parameters)
        strides = torch.empty_like(parameter, device="meta").stride()
        optimizer.state[parameter] = {
            key: value.as_strided(parameter.shape, strides) if _is_flat(value) else value
            for key, value in state.items()
        }


class _Unavailable:
    """Stands in for the state of a divided optimizer."""

    def refuse(self, *arguments: object) -> NoReturn:
        raise UsageError(
            "after_step or after_eval uses the optimizer's state, which is divided among the tasks. Pass "
            "shard_optimizer=False to read or change it there; checkpoint= saves it in any case"
        )

    __getattr__ = __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = refuse


@contextmanager
def state_withheld(optimizers: Collection[Any]) -> Iterator[None]:
    """Raise UsageError if the user's code touches the state of some optimizers, which would merely look empty."""
    states, stand_in = {optimizer: optimizer.state for optimizer in optimizers}, _Unavailable()
    for optimizer in optimizers:
        optimizer.state = stand_in
    try:
        yield
        if any(optimizer.state is not stand_in for optimizer in optimizers):
            stand_in.refuse()
    finally:
        for optimizer, state in states.items():
            optimizer.state = state


def size_of(slices: Slices) -> int:
    """Return the number of bytes in some slices."""
    return sum(value.nbytes for state in slices.values() for value in state.values() if _is_flat(value))


def _by_name(received: Iterable[Slices]) -> dict[str, Slices]:
    by_name = defaultdict[str, Slices](dict)
    for slices in received:
        for chunk, state in slices.items():
            if state:
                by_name[chunk[0]][chunk] = state
    return by_name


def _of_optimizer(name: str, parameters: Parameters) -> Slices:
    parameter = parameters.by_name[name]
    state = dict(parameters.owners[name][0].state.get(parameter, {}))
    for key, value in state.items():
        if torch.is_tensor(value) and value.shape == parameter.shape and key not in _SCALARS:
            dense = value.to_dense()
            if dense.stride() != parameter.stride():
                dense = torch.empty_like(parameter, dtype=value.dtype).copy_(dense)
            state[key] = memory_of(dense)
    return {(name, 0, parameter.numel()): state} if state else {}


def _joined(chunk: Chunk, slices: Mapping[Chunk, Mapping[str, Any]], parameters: Parameters) -> dict[str, Any]:
    """Return a copy of the state of a chunk, given slices of its parameter that cover it."""
    name, start, stop = chunk
    parts = [
        (state, slice(max(start, first) - first, min(stop, last) - first))
        for (_, first, last), state in sorted(slices.items())
        if start < last and first < stop
    ]
    if sum(where.stop - where.start for _, where in parts) != stop - start:
        raise CheckpointDamaged(f"the optimizer's state of {name} is incomplete")
    group, joined = parameters.owners[name][1], {}
    for key, value in parts[0][0].items():
        if _is_flat(value):
            joined[key] = torch.cat([state[key][where] for state, where in parts]).to(parameters.device)
        elif torch.is_tensor(value) and (group.get("fused") or group.get("capturable")):
            joined[key] = value.to(parameters.device, copy=True)
        else:
            joined[key] = copy.deepcopy(value)
    return joined


def _is_flat(value: Any) -> bool:
    return bool(torch.is_tensor(value) and value.ndim == 1)
