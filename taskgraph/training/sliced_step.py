"""The step of an elementwise optimizer, divided among the tasks as in ZeRO (arXiv 1910.02054).

A task steps a copy of its weights, and sends the XOR of the old and the new bits. The new weights themselves would do.
But they would overwrite a replica that has gone wrong, after it has spoiled a gradient and before any comparison could
show that. With XOR it stays different.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from taskgraph.training.layout import Chunk, ParameterLayout
from taskgraph.training.parameters import Parameters
from taskgraph.training.slices import Slices
from taskgraph.training.tensors import is_finite, memory_of

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class _Piece(NamedTuple):
    """A chunk, the number of its parameter, and views of its weights as numbers and as bits."""

    chunk: Chunk
    number: int
    weights: Any
    bits: Any


class _Work(NamedTuple):
    piece: _Piece
    in_row: Any
    state: dict[str, Any]


class SlicedStep:
    """Steps rows of the summed gradient, and applies the changes of all rows to the weights."""

    def __init__(self, parameters: Parameters, layout: ParameterLayout, *, checks_finite: bool = True) -> None:
        self._checks_finite = checks_finite
        self._parameters, self._longest = parameters, layout.longest_chunk
        numbers = {name: number for number, name in enumerate(layout.dense)}
        self._rows = [[self._piece(chunk, numbers[chunk[0]]) for chunk in row] for row in layout.rows()]
        lengths, width = [[len(piece.weights) for piece in row] for row in self._rows], layout.width
        self._lengths = [[*row, width - sum(row)] for row in lengths]
        self._dtypes = {piece.weights.dtype for row in self._rows for piece in row}
        self.optimizers = {parameters.owners[name][0] for name, _ in layout.sliced}
        self._stand_ins = {optimizer: copy.copy(optimizer) for optimizer in self.optimizers}

    def _piece(self, chunk: Chunk, number: int) -> _Piece:
        name, start, stop = chunk
        weights = memory_of(self._parameters.by_name[name])[start:stop]
        return _Piece(chunk, number, weights, weights.view(_INTEGERS[weights.element_size()]))

    def step(self, rows: Mapping[int, tuple[Any, Slices]], used: Sequence[float], scale: float, step: int) -> None:
        """Step the rows of some tasks, each with its slices, and overwrite them with the bits that change.

        Small chunks share a call of the optimizer. It treats each tensor alone, so that does not affect the bits.
        """
        batch: list[_Work] = []
        size = 0
        for task, (row, slices) in rows.items():
            for piece, in_row in zip(self._rows[task], row.split_with_sizes(self._lengths[task]), strict=False):
                if not used[piece.number]:
                    continue
                length = piece.chunk[2] - piece.chunk[1]
                if batch and (size + length > self._longest or piece.weights.dtype != batch[0].piece.weights.dtype):
                    self._step_batch(batch, scale, step)
                    batch, size = [], 0
                batch.append(_Work(piece, in_row, slices.setdefault(piece.chunk, {})))
                size += length
        if batch:
            self._step_batch(batch, scale, step)

    def _step_batch(self, batch: Sequence[_Work], scale: float, step: int) -> None:
        joined = torch.cat([work.piece.weights for work in batch])
        lengths = [work.in_row.numel() for work in batch]
        copies = joined.split_with_sizes(lengths)
        groups = defaultdict[Any, dict[int, dict[str, Any]]](dict)
        states = defaultdict[Any, dict[str, Any]](dict)
        for (piece, in_row, state), weights in zip(batch, copies, strict=True):
            optimizer, group = self._parameters.owners[piece.chunk[0]]
            if id(group) not in groups[optimizer]:
                groups[optimizer][id(group)] = group | {"params": []}
            groups[optimizer][id(group)]["params"].append(weights)
            weights.grad = in_dtype_of(weights, in_row if scale == 1 else in_row.mul_(scale))
            states[weights] = state
        for optimizer, own_groups in groups.items():
            stand_in = self._stand_ins[optimizer]
            stand_in.param_groups, stand_in.state = list(own_groups.values()), states
            stand_in.step()
            stand_in.param_groups = stand_in.state = None  # they would keep the whole row alive
        if self._checks_finite and not is_finite(joined):
            for work, weights in zip(batch, copies, strict=True):
                self._parameters.check_finite({work.piece.chunk[0]: weights}, step)
        for work, bits in zip(batch, joined.view(batch[0].piece.bits.dtype).split_with_sizes(lengths), strict=True):
            torch.bitwise_xor(work.piece.bits, bits, out=_change_in(work.in_row, work.piece))

    def apply(self, rows: Iterable[Any], used: Sequence[float]) -> None:
        """Change the weights by what `step` has left in the rows of all tasks."""
        for pieces, lengths, row in zip(self._rows, self._lengths, rows, strict=True):
            parts = self._as_bits(row.to(self._parameters.device)).split_with_sizes(lengths)
            for piece, in_row in zip(pieces, parts, strict=False):
                if used[piece.number]:
                    piece.bits.bitwise_xor_(_change_in(in_row, piece))

    def _as_bits(self, row: Any) -> Any:
        """Return a row as integers if all weights have its dtype, which saves a view for each chunk."""
        return row.view(_INTEGERS[row.element_size()]) if self._dtypes == {row.dtype} else row


def _change_in(in_row: Any, piece: _Piece) -> Any:
    """Return the place for the changed bits of a chunk in its part of a row, whose dtype may be wider."""
    if in_row.dtype is piece.bits.dtype:
        return in_row
    bits = in_row.view(piece.bits.dtype)
    return bits if in_row.dtype == piece.weights.dtype else bits[: len(piece.bits)]


def in_dtype_of(parameter: Any, gradient: Any) -> Any:
    """Return a part of the summed gradient, whose dtype is the widest of all parameters, in that of one."""
    if gradient.dtype == parameter.dtype:
        return gradient
    return (gradient if parameter.is_complex() else gradient.real).to(parameter.dtype)
