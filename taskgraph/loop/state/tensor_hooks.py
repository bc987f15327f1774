"""Keep the hooks of tensors, which PyTorch leaves out of their pickles.

Only leaves count. ``backward()`` never reaches another tensor of an earlier step (`tensors`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

_TABLES = "_backward_hooks", "_post_accumulate_grad_hooks"
"""The attributes of a tensor that `register_hook` and `register_post_accumulate_grad_hook` fill."""


class Table(NamedTuple):
    """One kind of hooks of a tensor. The handle of a hook refers to `table`, so that has to stay the same object."""

    name: str
    table: dict[int, Any]
    hooks: list[tuple[int, Any]]


def hooks_of(tensor: Any) -> list[Table]:
    """Return the hooks that a tensor has now."""
    tables = ((name, getattr(tensor, name, None)) for name in _TABLES if tensor.is_leaf)
    return [Table(name, table, list(table.items())) for name, table in tables if table is not None]


def set_hooks(tensor: Any, tables: Iterable[Table]) -> None:
    """Give a tensor the hooks that `hooks_of` has returned, and no others."""
    for one in hooks_of(tensor):
        one.table.clear()
    for name, table, hooks in tables:
        table.clear()
        table.update(hooks)
        if getattr(tensor, name) is not table:
            setattr(tensor, name, table)


def is_handle(value: object) -> bool:
    """Return whether an object is the handle of a hook. It never changes, and a checkpoint may have a wrong table."""
    return (type(value).__module__, type(value).__name__) == ("torch.utils.hooks", "RemovableHandle")


def with_hooks(made: tuple[Any, ...], tensor: Any) -> tuple[Any, ...]:
    """Return how to make a tensor again with its gradient and its hooks, given how to make it."""
    return *made[:2], (tensor.grad, hooks_of(tensor)), None, None, _complete


def _complete(tensor: Any, state: tuple[Any, list[Table]]) -> None:
    tensor.grad = state[0]
    set_hooks(tensor, state[1])


class FirstHooks:
    """The hooks that tensors have when a loop begins, given the tensors by path.

    A restarted function registers these again, so a snapshot refers to them by path.
    """

    def __init__(self, tensors: Mapping[str, Any]) -> None:
        self._first = [(path, tensor, hooks_of(tensor)) for path, tensor in tensors.items()]

    def objects(self) -> Iterator[tuple[str, object]]:
        """Yield the hooks and their tables, each with its path."""
        for path, _, tables in self._first:
            for name, table, hooks in tables:
                yield f"{path}.{name}", table
                yield from ((f"{path}.{name}[#{at}]", hook) for at, (_, hook) in enumerate(hooks))

    def changed(self) -> dict[str, tuple[Any, list[Table]]]:
        """Return the tensors whose hooks the loop has changed, with their hooks, by path."""
        return {path: (tensor, now) for path, tensor, first in self._first if (now := hooks_of(tensor)) != first}
