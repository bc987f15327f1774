"""Add up the gradients of a process's tasks, in the very order in which a collective would add them.

A collective sums along a fixed tree over the task ids. Where a process runs a whole subtree, it sums that here: the
first gradient is copied into a flat buffer, and each further one costs one addition. The last task of the subtree puts
the buffer, and the others put `ABSENT`. So the bits do not depend on which tasks share a process.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial, reduce
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray

from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.training.layout import CHUNK_ON_CPU, ParameterLayout
from taskgraph.training.losses import nodes_of
from taskgraph.training.parameters import Parameters
from taskgraph.training.tensors import FlatViews, host_zeros

Span: TypeAlias = tuple[int, int]


class FlatGradient(NamedTuple):
    """The sum of a subtree: its sliced and its whole parameters, and whether each of them has a gradient.

    If it `is_total`, this process runs all tasks. Nothing has to travel then, so it has tensors instead of arrays.
    """

    rows: Any
    whole: Any
    used: list[bool]
    is_total: bool


class _Buffer(NamedTuple):
    on_host: NDArray[Any]
    on_device: Any
    views: list[Any]


def local_path(task: int, tasks: int, local: Collection[int]) -> list[Span]:
    """Return the subtrees that contain a task and only `local` tasks, from its leaf upward."""
    path = [(0, tasks)]
    while path[-1] != (task, task + 1):
        start, stop = path[-1]
        middle = middle_of(start, stop)
        path.append((start, middle) if task < middle else (middle, stop))
    return [span for span in reversed(path) if all(other == task or other in local for other in range(*span))]


class _Sum:
    """Gradients by the numbers of their parameters. They are in the `views` of a buffer, or are autograd's own."""

    def __init__(self, dtype: Any, views: Sequence[Any] | None) -> None:
        self.views, self._dtype = views, dtype
        self.tensors: dict[int, Any] = {}
        self._storages: set[int] = set()

    def add(self, gradients: Mapping[int, Any]) -> None:
        """Add gradients, which the caller gives up."""
        for number, gradient in gradients.items():
            dense = gradient.to_dense() if gradient.is_sparse else gradient
            if number in self.tensors:
                self.tensors[number].add_(dense)
            elif self.views is not None:
                self.tensors[number] = self.views[number].copy_(dense)
            else:  # the gradients of two parameters may be views of one tensor
                is_shared = dense.untyped_storage().data_ptr() in self._storages
                self.tensors[number] = dense.to(self._dtype, copy=is_shared)
                self._storages.add(self.tensors[number].untyped_storage().data_ptr())


class Gradients:
    """Sums the dense gradients of the `local` tasks."""

    def __init__(self, parameters: Parameters, layout: ParameterLayout, local: Collection[int]) -> None:
        self._layout, self._device, self._local = layout, parameters.device, frozenset(local)
        self._parameters = [parameters.by_name[name] for name in layout.dense]
        self._large = [number for number, one in enumerate(self._parameters) if one.numel() >= CHUNK_ON_CPU]
        self._dtype = reduce(torch.promote_types, (one.dtype for one in self._parameters), torch.float32)
        self._matrix_size = layout.tasks * layout.width
        self._paths: dict[int, list[Span]] = {}
        self._buffers: dict[Span, _Buffer] = {}
        self._begun: set[Span] = set()
        self._first_halves: dict[Span, _Sum] = {}  # by the subtree whose other half is still missing

    def add(self, task: int, loss: Any) -> FlatGradient | None:
        """Differentiate the loss of a task, or None. Return the sum of its subtree, if that is now complete."""
        if task not in self._paths:
            self._paths[task] = local_path(task, self._layout.tasks, self._local)
        subtree, above = self._paths[task][-1], self._paths[task][1:]
        if above and above[0] in self._first_halves:
            total = self._first_halves.pop(above.pop(0))
        else:
            total = _Sum(self._dtype, None if subtree in self._begun else self._buffer(subtree).views)
            self._begun.add(subtree)
        self._backward(loss, total)
        for span in above:
            if span not in self._first_halves:
                self._first_halves[span] = total
                return None
            other = self._first_halves.pop(span)
            if total.views is None:
                total, other = other, total
            total.add(other.tensors)
        self._begun.remove(subtree)
        return self._flat(subtree, total)

    def _backward(self, loss: Any, total: _Sum) -> None:
        def take(number: int, parameter: Any) -> None:
            if (gradient := parameter.grad) is not None:
                parameter.grad = None
                total.add({number: gradient.detach() if gradient.requires_grad else gradient})

        if loss is not None and loss.requires_grad:
            with ExitStack() as hooks:
                # A large gradient is taken as soon as it is ready, so that the model never holds them all.
                for number in self._large if self._large and _accumulates_once(loss) else ():
                    if (parameter := self._parameters[number]).requires_grad:
                        hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(take, number)))
                loss.backward()
        for number, parameter in enumerate(self._parameters):
            take(number, parameter)

    def _buffer(self, subtree: Span) -> _Buffer:
        if subtree not in self._buffers:
            sliced, whole = self._parameters[: len(self._layout.sliced)], self._parameters[len(self._layout.sliced) :]
            on_host = host_zeros(self._matrix_size + sum(one.numel() for one in whole), self._dtype, self._device)
            flat = torch.from_numpy(on_host).to(self._device)
            views = FlatViews(sliced).of(flat) + FlatViews(whole).of(flat[self._matrix_size :])
            self._buffers[subtree] = _Buffer(on_host, flat, views)
        return self._buffers[subtree]

    def _flat(self, subtree: Span, total: _Sum) -> FlatGradient:
        buffer, is_total = self._buffers[subtree], subtree == (0, self._layout.tasks)
        used = [number in total.tensors for number in range(len(buffer.views))]
        for view, is_used in zip(buffer.views, used, strict=True):
            if not is_used:
                view.fill_(-0.0)  # adding +0.0 would change the sign of another task's -0.0
        if self._device.type != "cpu" and not is_total:
            torch.from_numpy(buffer.on_host).copy_(buffer.on_device)
        flat = buffer.on_device if is_total else buffer.on_host
        rows = flat[: self._matrix_size].reshape(self._layout.tasks, self._matrix_size // self._layout.tasks)
        return FlatGradient(rows, flat[self._matrix_size :], used, is_total)


def _accumulates_once(loss: Any) -> bool:
    """Return whether each gradient arrives in one piece. Reentrant checkpointing calls ``backward`` again."""
    return not any(isinstance(node, torch.autograd.function.BackwardCFunction) for node in nodes_of(loss))


def take_sparse(parameter: Any) -> Any:
    """Take the gradient of an embedding as arrays of its indices and bytes. That of a tied one stays dense."""
    gradient, parameter.grad = parameter.grad, None
    if not gradient.is_sparse:
        return gradient
    return gradient._indices().cpu().numpy(), gradient._values().cpu().contiguous().view(torch.uint8).numpy()


def join_sparse(parameter: Any, parts: Sequence[Any]) -> Any:
    """Return the sum of what `take_sparse` has returned in several tasks."""
    terms = [part.clone() for part in parts if torch.is_tensor(part)]
    if rows := [part for part in parts if not torch.is_tensor(part)]:
        indices = torch.from_numpy(np.concatenate([part[0] for part in rows], axis=1))
        values = torch.from_numpy(np.concatenate([part[1] for part in rows]))
        values = values.view(parameter.dtype) if len(values) else parameter.new_empty(0, *parameter.shape[1:])
        joined = torch.sparse_coo_tensor(
            indices, values, parameter.shape, device=parameter.device, check_invariants=False
        )
        terms.append(joined if joined.is_cpu else joined.coalesce())  # a GPU adds repeated rows in any order
    return reduce(torch.add, terms)
