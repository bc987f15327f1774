"""What the built-in operations of a reduction do with two values that are neither containers nor both NumPy arrays."""

from __future__ import annotations

from collections.abc import Mapping, Set
from types import ModuleType
from typing import Any

import numpy as np

from taskgraph.data_classes import NamedTuple, dataclass


class Mismatch(ValueError):
    """Two values cannot be combined. The arguments describe each of them, and say what to do."""

    def __init__(self, left: str, right: str, remedy: str = "put the same shapes in all tasks") -> None:
        super().__init__(left, right, remedy)

    @classmethod
    def of_types(cls, left: object, right: object) -> Mismatch:
        """Return the error for values for which the operation is not defined."""
        return cls(described(left), described(right), "put numbers or arrays, or lists, tuples or dicts of them")


@dataclass(slots=True)
class Candidate:
    """A tuple of scalars in a reduction by Python's ``max`` or ``min``, which compare it as a whole.

    Attributes
    ----------
    whole
        The best tuple of some tasks.
    by_item
        The best of each item, or None if the items cannot be compared. This is the result if another task puts arrays,
        for which the scalars stand in. If it differs from `whole`, the job warns that the choice matters.
    """

    whole: tuple[Any, ...]
    by_item: tuple[Any, ...] | None


class PackedLeaf(NamedTuple):
    """Stands for an array that is combined in pieces, together with the others of its kind.

    Attributes
    ----------
    kind
        The dtype of a NumPy array, or an object of an adapter such as `taskgraph.graph.adapters.torch.TensorDtype`.
    order
        Its axes in memory, from the slowest to the fastest.
    """

    kind: Any
    shape: tuple[int, ...]
    order: tuple[int, ...]


def is_tuple_of_scalars(value: object) -> bool:
    """Return True for a tuple without arrays, lists and dicts, at any depth."""
    return isinstance(value, tuple) and all(map(_is_scalar, value))


def _is_scalar(value: object) -> bool:
    if isinstance(value, tuple):
        return is_tuple_of_scalars(value)
    return not isinstance(value, list | Mapping) and not getattr(value, "shape", ())


def combined_leaves(ufunc: np.ufunc, left: Any, right: Any, adapter: ModuleType | None) -> Any:
    """Return the sum, the maximum or the minimum of two values.

    Parameters
    ----------
    ufunc
        The function of NumPy that stands for the operation.
    adapter
        The module of `taskgraph.graph.adapters` for the type of either value, if there is one.

    Raises
    ------
    Mismatch
    """
    # Libraries broadcast shapes and align labels without a word, and so would hide that two tasks disagree.
    has_labels = hasattr(adapter, "compare_labels")
    if adapter is not None and has_labels and isinstance(left, adapter.TYPES) and isinstance(right, adapter.TYPES):
        if (difference := adapter.compare_labels(left, right)) is not None:
            raise Mismatch(difference[0], difference[1], "put the same labels in all tasks")
    else:
        left_shape, right_shape = getattr(left, "shape", ()), getattr(right, "shape", ())
        if left_shape and right_shape and left_shape != right_shape:
            raise Mismatch(described(left), described(right))
    try:
        if ufunc is np.add:
            return left + right
        if adapter is not None:
            return adapter.extremum(ufunc, left, right)
        return _extremum(ufunc, left, right)
    except TypeError as error:
        raise Mismatch.of_types(left, right) from error


def _extremum(ufunc: np.ufunc, left: Any, right: Any) -> Any:
    name = ufunc.__name__
    if hasattr(left, name):  # a sparse matrix
        return getattr(left, name)(right)
    if hasattr(right, name):
        return getattr(right, name)(left)
    if isinstance(left, np.ndarray) or isinstance(right, np.ndarray):
        return ufunc(left, right)
    for value in left, right:
        if getattr(value, "shape", ()) and hasattr(value, "__array_namespace__"):  # JAX, CuPy and others
            return getattr(value.__array_namespace__(), name)(left, right)
    if any(isinstance(value, np.generic) or getattr(value, "shape", ()) for value in (left, right)):
        return ufunc(left, right)
    if isinstance(left, Set | Mapping):  # Python compares these by inclusion, so there may be no largest one
        raise TypeError(f"{type(left).__name__} has no total order")
    if left != left or right != right:  # NaN wins, as in an array
        return left if left != left else right
    return max(left, right) if ufunc is np.maximum else min(left, right)


def is_boolean(value: object) -> bool:
    """Return True for booleans of NumPy or another library of arrays, whose ``+`` is a logical or."""
    dtype = getattr(value, "dtype", None)
    return dtype is not None and (dtype.kind == "b" if isinstance(dtype, np.dtype) else "bool" in str(dtype))


def described(value: Any) -> str:
    """Describe a value for an error message."""
    if isinstance(value, Candidate):
        return f"the tuple {value.whole!r}"
    name = type(value).__name__
    if isinstance(value, dict):
        return f"a {name} with the keys {listed(list(value))}"
    if isinstance(value, list | tuple):
        return f"a {name} of {len(value)} items"
    if hasattr(value, "shape"):
        return f"{'an array' if type(value) is np.ndarray else 'a ' + name} of shape {tuple(value.shape)}"
    return "None" if value is None else f"a value of type {name}"


def listed(labels: list[Any]) -> str:
    """Return the first few of some keys or labels, as text."""
    return ", ".join([*map(repr, labels[:8]), "..."] if len(labels) > 8 else map(repr, labels))
