"""Convert the buffer arguments of mpi4py's upper-case methods to flat NumPy arrays.

mpi4py accepts a *buffer argument* in many forms, from a bare array to a list such as
``[data, count, displacement, datatype]``. `comm` sends NumPy arrays, so this module parses each form into a view of the
caller's memory. It also copies received arrays into such views, after checking their size and type.

Throughout the module, `argument` is the name of the parameter being parsed, and `whence` describes the sender of a
value, as in ``"task 3"``. Both are used only in error messages. `starts` are MPI's displacements.
"""

from __future__ import annotations

import reprlib
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.constants import in_place
from taskgraph.loops.run.comm.dlpack import exported_by_dlpack
from taskgraph.loops.run.comm.item_types import have_same_numbers, is_raw, is_same_but_for_order, native
from taskgraph.texts import shown


def is_in_place(buffer: object) -> bool:
    """Return whether `buffer` is ``MPI.IN_PLACE``, or None, which mpi4py treats the same way."""
    return buffer is None or buffer is in_place()


def flat(buffer: Any, argument: str) -> NDArray[Any]:
    """Return a one-dimensional view of the memory that a buffer argument describes.

    Parameters
    ----------
    buffer
        An array, a tensor, anything else that exports a buffer, or None for an empty one. Or a list as in mpi4py:
        ``[data, datatype]``, ``[data, count, datatype]`` or ``[data, count, displacement, datatype]``.
    argument
        Name of the argument, for error messages.

    Raises
    ------
    UsageError
        The argument is not a buffer, its memory is not contiguous, or it has fewer items than `count`.
    """
    if type(buffer) is np.ndarray and buffer.flags.c_contiguous:
        return buffer.ravel()
    message = split(buffer, argument)
    array = memory(message, argument)
    start = 0 if message.starts is None else int(message.starts)
    count = array.size - start if message.counts is None else int(message.counts)
    _check_range(array.size, [count], [start], argument)
    return array[start : start + count]


class Vector(NamedTuple):
    """A buffer that is divided into one part per task, as for `Gatherv` or `Scatterv`."""

    array: NDArray[Any]
    counts: Sequence[int]
    starts: Sequence[int]

    def part(self, rank: int) -> NDArray[Any]:
        """Return the part of one task."""
        return self.array[self.starts[rank] : self.starts[rank] + self.counts[rank]]

    def parts(self) -> list[NDArray[Any]]:
        """Return the parts of all tasks."""
        return list(map(self.part, range(len(self.counts))))


def vector(buffer: Any, size: int, argument: str, *, may_differ: bool = False) -> Vector:
    """Parse a buffer argument that has a part for each of `size` tasks.

    Besides the forms that `flat` accepts, the argument may be ``[data, counts]`` or ``[data, (counts,
    displacements)]``, optionally followed by a datatype. If `counts` is a single number, it applies to every task.

    Without counts, the buffer is divided evenly. A remainder is an error unless `may_differ` is true, as for `Gatherv`,
    in which case the first tasks get one more item each.
    """
    message = split(buffer, argument)
    array = memory(message, argument)
    return Vector(array, *divide(message, array.size, size, argument, may_differ=may_differ))


def divide(
    message: BufferMessage, items: int, size: int, argument: str, *, may_differ: bool
) -> tuple[list[int], list[int]]:
    """Return each task's count and displacement in a buffer of length `items`, by the rules described in `vector`."""
    counts, starts = message.counts, message.starts
    if counts is None:
        if items % size and not may_differ:
            raise UsageError(f"{argument} has {items} items, which cannot be divided evenly among {size} tasks")
        counts = [items // size + (at < items % size) for at in range(size)]
    else:
        counts = [int(counts)] * size if _is_integer(counts) else [int(count) for count in counts]
    if starts is None:
        starts = list(accumulate(counts[:-1], initial=0))
    else:
        starts = [int(starts) * at for at in range(size)] if _is_integer(starts) else [int(start) for start in starts]
    if len(counts) != size or len(starts) != size:
        raise UsageError(f"{argument} has counts for {len(counts)} tasks, but there are {size}")
    _check_range(items, counts, starts, argument)
    return counts, starts


class BufferMessage(NamedTuple):
    """The fields of a buffer argument, which mpi4py calls a message. Fields that were omitted are None."""

    data: Any
    counts: Any = None
    starts: Any = None
    datatype: Any = None


def split(buffer: Any, argument: str) -> BufferMessage:
    """Split a buffer argument into its fields, by the rules of mpi4py."""
    if not isinstance(buffer, (list, tuple)):
        return BufferMessage(buffer)
    if not 2 <= len(buffer) <= 4:
        raise UsageError(f"{argument} is a {type(buffer).__name__} of {len(buffer)} items: use an array")
    data, *rest = buffer
    has_datatype = len(rest) > 1 or isinstance(rest[0], str) or hasattr(rest[0], "Get_extent")
    datatype = rest.pop() if has_datatype else None
    if len(rest) == 1 and isinstance(rest[0], tuple):
        rest = list(rest[0])
        if len(rest) != 2:
            raise UsageError(
                f"{argument}: {tuple(rest)} is not (counts, displacements): to pass only counts, use a list"
            )
    counts, starts = [*rest, None, None][:2]
    return BufferMessage(data, counts, starts, datatype)


def memory(message: BufferMessage, argument: str) -> NDArray[Any]:
    """Return a flat view of all of ``message.data``, with the item type that ``message.datatype`` specifies, if any."""
    array = _exported(bytearray() if message.data is None else message.data, argument)
    if not (array.flags.c_contiguous or array.flags.f_contiguous):
        raise UsageError(f"{argument} is an array of shape {array.shape} that is not contiguous: send a copy of it")
    array = array.reshape(-1, order="A")
    if message.datatype is None or _describes_records(message.datatype, array.dtype):
        return array
    dtype = _dtype(message.datatype, argument)
    if not array.dtype.isnative and not is_raw(dtype) and have_same_numbers(array.dtype, dtype):
        dtype = dtype.newbyteorder(array.dtype.byteorder)  # MPI datatypes have no byte order, so keep the array's
    if dtype == array.dtype:
        return array
    if array.nbytes % dtype.itemsize:
        raise UsageError(f"{argument} has {array.nbytes} bytes, which is not a whole number of items of type {dtype}")
    return array.view(np.uint8).view(dtype)


def _describes_records(datatype: Any, dtype: np.dtype[Any]) -> bool:
    """Return whether `datatype` is a derived datatype with the same layout as the structured `dtype`.

    This is true of the datatypes that ``mpi4py.util.dtlib`` builds from a dtype.
    """
    if dtype.names is None or isinstance(datatype, str) or datatype.is_predefined:
        return False
    from mpi4py.util.dtlib import to_numpy_dtype

    try:
        theirs = np.dtype(to_numpy_dtype(datatype))
    except ValueError:
        return False
    return theirs.itemsize == dtype.itemsize and have_same_numbers(theirs, dtype)


def _exported(data: Any, argument: str) -> NDArray[Any]:
    """Return an array that shares the memory of `data`, through the buffer protocol or DLPack."""
    with suppress(TypeError):
        return np.asarray(data if isinstance(data, np.ndarray) else memoryview(data))
    if not hasattr(data, "__dlpack__"):
        raise UsageError(
            f"{argument}={shown(reprlib.repr(data))} is not a buffer: use an array here, or the lower-case "
            "method for other objects"
        )
    try:
        return exported_by_dlpack(data)
    except (BufferError, RuntimeError) as error:
        raise UsageError(f"{argument} is a {type(data).__name__} whose memory NumPy cannot use: {error}") from None


def _check_range(items: int, counts: Sequence[int], starts: Sequence[int], argument: str) -> None:
    for count, start in zip(counts, starts, strict=True):
        if count < 0 or start < 0 or start + count > items:
            raise UsageError(
                f"{argument} has {items} items, so it does not contain {count} items starting at index {start}"
            )


def _is_integer(value: object) -> bool:
    return isinstance(value, (int, np.integer))  # `int | np.integer` would build a new union on every call


def fill(target: NDArray[Any], value: object, whence: str) -> int:
    """Copy the received array `value` to the beginning of the flat array `target`. Return the number of bytes."""
    if not isinstance(value, np.ndarray):
        raise UsageError(f"{whence} sent {type(value).__name__}, not a buffer: receive it with the lower-case method")
    if value.nbytes > target.nbytes:
        raise UsageError(f"{whence} sent {value.nbytes} bytes, but the buffer has room for only {target.nbytes}")
    check_writable(target)
    given = value.reshape(-1, order="A")
    if given.dtype == target.dtype:
        target[: given.size] = given
    elif given.size:
        target.view(np.uint8)[: value.nbytes] = _bytes_for(target.dtype, given, whence)
    return value.nbytes


def _bytes_for(dtype: np.dtype[Any], given: NDArray[Any], whence: str) -> NDArray[np.uint8]:
    """Return the bytes of `given`, in the byte order that a buffer of type `dtype` needs.

    Raises `UsageError` if the buffer would interpret these bytes as different numbers, such as integers as floats.
    """
    if is_raw(dtype) or is_raw(given.dtype):
        return np.ascontiguousarray(given).view(np.uint8)
    if is_same_but_for_order(given.dtype, dtype):
        return given.astype(dtype).view(np.uint8)
    if not have_same_numbers(given.dtype, dtype) or (dtype.names and dtype != native(dtype)):
        raise UsageError(
            f"{whence} sent items of type {given.dtype} for a buffer of type {dtype}: use the same type on both sides, "
            "for example with astype"
        )
    order = "=" if dtype.isnative else dtype.byteorder
    return np.ascontiguousarray(given, given.dtype.newbyteorder(order)).view(np.uint8)


def check_writable(target: NDArray[Any]) -> None:
    """Raise `UsageError` if a receive buffer is read-only."""
    if not target.flags.writeable:
        raise UsageError("the receive buffer is read-only: use a writable array")


def check_buffers(one: NDArray[Any], other: NDArray[Any]) -> None:
    """Raise `UsageError` if two tasks' buffers for a reduction differ in size or type.

    Without this check, NumPy would silently broadcast or convert them.
    """
    # Booleans match any type, because the partial results of logical operations such as `MPI.LAND` are boolean.
    is_same_type = is_same_but_for_order(one.dtype, other.dtype) or bool in (one.dtype, other.dtype)
    if one.size != other.size or not is_same_type:
        raise UsageError(
            f"a reduction combines {one.size} items of type {one.dtype} with {other.size} of type {other.dtype}: all "
            "tasks need buffers of the same size and type"
        )


def check_reduction(given: NDArray[Any], target: NDArray[Any], name: str = "sendbuf") -> None:
    """Check that a reduction's input `given` and its receive buffer `target` have the same size and item type.

    Raises
    ------
    UsageError
        The size or the type differs, which mpi4py rejects too. The message refers to `given` as `name`.
    """
    if not is_same_but_for_order(given.dtype, target.dtype) or given.size != target.size:
        raise UsageError(
            f"{name} has {given.size} items of type {given.dtype}, but recvbuf has {target.size} of type "
            f"{target.dtype}: a reduction needs the same number and type in both"
        )


def fill_reduced(target: NDArray[Any], found: object) -> None:
    """Copy a reduction's result `found` into `target`. Booleans, as from `MPI.LAND`, are stored as 0 and 1."""
    if not isinstance(found, np.ndarray):
        raise UsageError(f"op returned {type(found).__name__}, not an array: use the lower-case method")
    if found.size != target.size or not np.can_cast(found.dtype, target.dtype):
        raise UsageError(
            f"the reduction has {found.size} items of type {found.dtype}, but recvbuf has {target.size} of type "
            f"{target.dtype}: all tasks need buffers of the same size and type"
        )
    fill(target, found.astype(target.dtype, copy=False), "the reduction")


def dtype_of(datatype: Any) -> np.dtype[Any] | None:
    """Return the NumPy dtype for a predefined MPI datatype such as ``MPI.DOUBLE``, or None for anything else."""
    with suppress(UsageError):
        return _dtype(datatype, "buf") if hasattr(datatype, "Get_extent") else None
    return None


def _dtype(datatype: Any, argument: str) -> np.dtype[Any]:
    if isinstance(datatype, str):
        return np.dtype(datatype)
    if not datatype.is_predefined:  # a derived datatype may skip or reorder items
        raise UsageError(
            f"{argument} has a derived datatype that does not describe the items of its array, so it cannot be "
            "reduced. Omit the datatype and pass a contiguous copy, such as np.ascontiguousarray(array[:, 0])"
        )
    from mpi4py.util.dtlib import to_numpy_dtype

    try:
        found: np.dtype[Any] = np.dtype(to_numpy_dtype(datatype))
        return found
    except Exception:
        raise UsageError(
            f"{argument}: {datatype!r} has no equivalent in NumPy: use a basic datatype such as MPI.DOUBLE"
        ) from None
