"""The gradients of all parameters as one matrix with a row for each task, which a collective sums without packing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial, reduce
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

_CHUNK_ON_CPU, _CHUNK_ON_GPU = 1 << 18, 1 << 24
"""The most elements of a chunk. On a CPU its temporaries then stay in the cache, and a GPU needs few launches."""


class Chunk(NamedTuple):
    """Some elements of one parameter: its number, and where they lie in its memory and in their row."""

    parameter: int
    in_parameter: slice
    in_row: slice


def memory_of(tensor: Any) -> Any:
    """Return the elements of a dense tensor in the order of its memory, as a view."""
    return tensor.detach().as_strided((tensor.numel(),), (1,))


def as_tensor(value: Any) -> Any:
    """Return what a channel has delivered as a tensor, without a copy. The caller must not change a read-only one."""
    return torch.from_dlpack(value) if isinstance(value, np.ndarray) else value


class FlatGradient:
    """The layout of the matrix, and the buffer in which the tasks of a process compute it in turns."""

    def __init__(self, parameters: Sequence[Any], tasks: int) -> None:
        self.parameters, self._tasks = parameters, tasks
        self._starts = list(accumulate((parameter.numel() for parameter in parameters), initial=0))
        self._width = -(-self._starts[-1] // tasks)
        self._dtype = reduce(torch.promote_types, (parameter.dtype for parameter in parameters), torch.float32)
        self.device = parameters[0].device
        self.rows = [list(self._chunks(task * self._width)) for task in range(tasks)]
        self._buffer: Any = None

    def _chunks(self, row: int) -> Iterator[Chunk]:
        most = _CHUNK_ON_CPU if self.device.type == "cpu" else _CHUNK_ON_GPU
        for number, first in enumerate(self._starts[:-1]):
            end = min(self._starts[number + 1], row + self._width)
            for start in range(max(first, row), end, most):
                stop = min(start + most, end)
                yield Chunk(number, slice(start - first, stop - first), slice(start - row, stop - row))

    def views(self, matrix: Any) -> list[Any]:
        """Return the part of a matrix that belongs to each parameter, in its shape."""
        flat = as_tensor(matrix).view(-1)
        pairs = zip(self.parameters, self._starts, strict=False)
        return [flat[start:].as_strided(parameter.shape, parameter.stride()) for parameter, start in pairs]

    def _zeros(self) -> Any:
        shape = self._tasks, self._width
        if self.device.type != "cpu":
            return torch.zeros(shape, dtype=self._dtype, device=self.device)
        # Only an array can be put without a copy. NumPy also asks for huge pages, which MPI transfers faster.
        return np.zeros(shape, torch.empty(0, dtype=self._dtype).numpy().dtype)

    def of_loss(self, loss: Any) -> tuple[Any, NDArray[np.bool_]]:
        """Return the gradient of a loss, or of None, and which parameters it has used. The next call overwrites it.

        Each gradient moves into the buffer as soon as autograd has it, so the model never holds them all, and is left
        as it was.
        """
        if self._buffer is None or (isinstance(self._buffer, np.ndarray) and not self._buffer.flags.writeable):
            self._buffer = self._zeros()
        views, used = self.views(self._buffer), np.zeros(len(self.parameters), bool)

        def take(number: int, parameter: Any) -> None:
            gradient, parameter.grad = parameter.grad, None
            if gradient is not None:
                (views[number].add_ if used[number] else views[number].copy_)(gradient.to_dense())
                used[number] = True

        if loss is not None and loss.requires_grad:
            with ExitStack() as hooks:
                for number, parameter in enumerate(self.parameters):
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(take, number)))
                loss.backward(inputs=self.parameters)
        for number in np.flatnonzero(~used).tolist():
            views[number].zero_()
        return self._buffer, used
