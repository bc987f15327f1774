"""Find out which memory an array shares with others, and pickle arrays so that the sharing and layout survive.

Plain pickle turns a view into an independent array, and may change the order of its dimensions in memory. The reducers
here recreate a view on its restored base, and keep the memory order.
"""

from __future__ import annotations

import array as array_
import ctypes
import pickle
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import as_strided
from numpy.typing import NDArray

from taskgraph._native.state.checks import underlying
from taskgraph._native.state.objects import data_address
from taskgraph._native.state.references import resize
from taskgraph.errors import UsageError
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.kind import Reduced

BETWEEN: type = type(as_strided(np.zeros(1)).base)
"""The type of the helper object that NumPy puts between a view made by `as_strided` and its base array."""

_BASE: Any = vars(np.ndarray)["base"]
"""The descriptor of `ndarray.base`. It is used directly, because a subclass may override the attribute."""

_MEMORY = (bytes, bytearray, memoryview, pickle.PickleBuffer)


def base_of(array: NDArray[Any]) -> NDArray[Any] | None:
    """Return the array that `array` is ultimately a view of. None if it owns its memory, or a non-array object does."""
    base: Any = _BASE.__get__(array)
    found: NDArray[Any] | None = None
    while isinstance(base, np.ndarray | BETWEEN):  # NumPy does not collapse bases across `as_strided`
        if isinstance(base, np.ndarray):
            found = base
        base = _BASE.__get__(base) if base is found else getattr(base, "base")  # noqa: B009  # unknown to mypy
    return found


def own_memory(array: NDArray[Any]) -> None:
    """Let a view own a copy of its memory, so that it can be resized."""
    content = array.copy()
    empty: Any = np.empty(0, array.dtype).__reduce__()
    array.__setstate__(empty[2])
    resize(array, content.shape)
    array[...] = content


def memory_of(array: NDArray[Any]) -> Any:
    """Return the mutable buffer, such as a `bytearray`, whose memory `array` shares, or None if there is none."""
    owner = array.base.obj if isinstance(array.base, memoryview) else array.base
    return owner if isinstance(owner, bytearray | array_.array | ctypes.Array) else None


def reduce_memoryview(value: object) -> Reduced | None:
    """Reduce a `memoryview` for pickling. Return None for any other object."""
    if not isinstance(value, memoryview):
        return None
    start = address_of(np.asarray(value)) - _start_of(value.obj) if value.nbytes else 0
    shape = (value.shape,) if value.ndim > 1 else ()
    arguments: tuple[Any, ...] = value.obj, start, value.nbytes, value.readonly, value.format, *shape
    try:
        is_same = _memoryview(*arguments) == value
    except (TypeError, ValueError):
        is_same = False
    if not is_same:
        raise pickle.PicklingError(
            "a memoryview that is not contiguous, or has another shape or format than its object: use a NumPy array"
        )
    return _memoryview, arguments


def _start_of(owner: Any) -> int:
    """Return the address of the memory of an object."""
    return address_of(np.frombuffer(owner, np.uint8))


def _memoryview(owner: Any, start: int, size: int, is_readonly: bool, *form: Any) -> memoryview:
    view = memoryview(owner).cast("B")[start : start + size].cast(*form)
    return view.toreadonly() if is_readonly else view


def reduce_view(array: NDArray[Any], known: Any) -> Reduced | None:
    """Reduce a view so that it is restored as a view of the same base.

    Return None if `array` is not a view, or if its base is neither in `known` nor backed by memory that is saved in
    full.

    Parameters
    ----------
    known
        The ids of the arrays that also exist after a restart.
    """
    if array.size and (owner := memory_of(array)) is not None:
        start = address_of(array) - _start_of(owner)
        return np.ndarray, (array.shape, array.dtype, owner, start, array.strides)
    base = base_of(array)
    if base is None:
        return None
    is_of_tensor = adapter_of(type(base.base)).arrays is not None
    is_whole = base.flags.owndata or isinstance(base.base, _MEMORY) or memory_of(base) is not None or is_of_tensor
    if not (is_whole or id(base) in known):
        return None
    return view_in, (base, offset_of(array), array.shape, array.strides, array.dtype)


def offset_of(array: NDArray[Any]) -> int:
    """Return where a view begins in the memory of the array that it belongs to, in bytes."""
    base = base_of(array)
    return 0 if base is None else address_of(array) - address_of(base)


def shift(base: NDArray[Any], by: int) -> None:
    """Rotate the bytes of a contiguous array by `by` positions. Bytes that leave at one end enter at the other."""
    memory = base.reshape(-1).view(np.uint8)
    memory[:] = np.roll(memory, by)


def reduce_array(array: NDArray[Any]) -> Reduced:
    """Reduce an array to one that owns its memory, and has its dimensions in the same order in memory.

    The memory order determines the order in which NumPy adds elements, and so the last bits of a sum.
    """
    if array.flags.c_contiguous:
        return array_of, (array.tobytes(), array.dtype, array.shape)
    items, place = underlying(array)
    if place is not None:
        (first, shape, steps), size = place, array.itemsize
        return view_in, (items.copy(), first * size, shape, tuple(step * size for step in steps), array.dtype)
    order = axes_in_memory(array.strides)
    return array_of, (array.transpose(order).tobytes(), array.dtype, array.shape, array.strides)


def reduce_records(array: NDArray[Any]) -> Reduced:
    """Reduce a structured array with objects, field by field. NumPy's own pickle copies the objects of a subarray."""
    fields = {name: array[name].copy() for name in array.dtype.names or ()}
    return np.zeros, (array.shape, array.dtype, "F" if array.flags.fnc else "C"), fields, None, None, _set_fields


def _set_fields(array: NDArray[Any], fields: dict[str, NDArray[Any]]) -> None:
    for name, values in fields.items():
        array[name] = values


def axes_in_memory(strides: tuple[int, ...]) -> list[int]:
    """Return the dimensions in their order in memory."""
    return sorted(range(len(strides)), key=lambda at: -abs(strides[at]))


def in_rows(array: NDArray[Any], most: int) -> Iterator[NDArray[np.uint8]]:
    """Yield the bytes of an array in C order, in pieces of about `most`. Signal handlers can run between them."""
    if array.nbytes <= most or array.size == 1:
        yield np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    elif rows := most * len(array) // array.nbytes:
        for at in range(0, len(array), rows):
            yield from in_rows(array[at : at + rows], most)
    else:
        for at in range(len(array)):
            yield from in_rows(array[at, ...], most)


def address_of(array: NDArray[Any]) -> int:
    """Return the address of the first element."""
    return data_address(array)


def bounds(offset: int, shape: Any, strides: Any, dtype: Any) -> tuple[int, int]:
    """Return where the bytes of an array that is not empty begin and end."""
    low, high = offset, offset + dtype.itemsize
    for length, stride in zip(shape, strides, strict=True):
        low, high = low + min(0, (length - 1) * stride), high + max(0, (length - 1) * stride)
    return low, high


def view_in(base: NDArray[Any], offset: int, shape: Any, strides: Any, dtype: Any) -> NDArray[Any]:
    """Return a view of the memory of `base`, and never one beyond it. The offset and the strides are in bytes."""
    start, end = (0, base.nbytes) if base.flags.forc else bounds(0, base.shape, base.strides, base.dtype)
    low, high = bounds(offset, shape, strides, dtype)
    if 0 not in shape and (low < start or high > end):
        raise UsageError(
            f"the saved state has a view of shape {tuple(shape)} that does not fit into its array, which now has the "
            f"shape {base.shape}. Build the array as the saved run did. For later jobs, copy the view"
        )
    memory = base.transpose(axes_in_memory(base.strides))
    if not memory.flags.c_contiguous:  # `reshape` would copy it
        lowest = base[tuple(slice(-1, None) if stride < 0 else slice(1) for stride in base.strides)].reshape(1)
        lowest = lowest if base.dtype.hasobject else lowest.view(np.uint8)
        memory, offset = as_strided(lowest, ((end - start) // lowest.itemsize,), (lowest.itemsize,)), offset - start
    if base.dtype.names or not dtype.hasobject:
        return np.ndarray(shape, dtype, memory, offset, strides)
    return as_strided(memory.reshape(-1)[offset // base.itemsize :], shape, strides)


def array_of(memory: bytes, dtype: Any, shape: tuple[int, ...], strides: tuple[int, ...] | None = None) -> NDArray[Any]:
    """Return an array that owns a copy of some bytes."""
    if strides is None:
        return np.frombuffer(memory, dtype).reshape(shape).copy()
    like = as_strided(np.empty(1, dtype), shape, strides)
    array: NDArray[Any] = np.empty_like(like, order="K")
    inner = array.transpose(axes_in_memory(strides))
    inner[...] = np.frombuffer(memory, dtype).reshape(inner.shape)
    return array
