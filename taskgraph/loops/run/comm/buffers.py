"""Convert the buffer arguments of mpi4py's upper-case methods to flat NumPy arrays."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.constants import in_place
from taskgraph.loops.run.comm.dlpack import exported_by_dlpack
from taskgraph.loops.run.comm.item_types import have_same_numbers, is_raw, is_same_but_for_order, native


def is_in_place(buffer: object) -> bool:
    """Return whether an argument is ``MPI.IN_PLACE``. mpi4py takes None for it too."""
    return buffer is None or buffer is in_place()


def flat(buffer: Any, argument: str) -> NDArray[Any]:
    """Return the memory of a buffer as an array of one dimension.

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
        The argument is no buffer, its memory is not contiguous, or it has fewer items than `count`.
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
    """A buffer with a part for each task."""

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
    """Read a buffer that has a part for each task.

    Besides the forms of `flat` there are ``[data, counts]``, ``[data, (counts, displacements)]`` and the same with a
    datatype. One number in place of the counts is the count of each task. Without counts the buffer is divided evenly.
    If the parts may differ, as in `Gatherv`, the first tasks share the remainder.
    """
    message = split(buffer, argument)
    array = memory(message, argument)
    return Vector(array, *divide(message, array.size, size, argument, may_differ=may_differ))


def divide(
    message: BufferMessage, items: int, size: int, argument: str, *, may_differ: bool
) -> tuple[list[int], list[int]]:
    """Return the counts and the displacements of `vector`, for a buffer with so many items."""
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
    """The parts of an argument. Those that were not given are None."""

    data: Any
    counts: Any = None
    starts: Any = None
    datatype: Any = None


def split(buffer: Any, argument: str) -> BufferMessage:
    """Split an argument into its parts, by the rules of mpi4py."""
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
    """Return the whole memory of an argument as an array of one dimension."""
    array = _exported(bytearray() if message.data is None else message.data, argument)
    if not (array.flags.c_contiguous or array.flags.f_contiguous):
        raise UsageError(f"{argument} is an array of shape {array.shape} that is not contiguous: send a copy of it")
    array = array.reshape(-1, order="A")
    if message.datatype is None or _describes_records(message.datatype, array.dtype):
        return array
    dtype = _dtype(message.datatype, argument)
    if not array.dtype.isnative and not is_raw(dtype) and have_same_numbers(array.dtype, dtype):
        dtype = dtype.newbyteorder(array.dtype.byteorder)  # a datatype of MPI says nothing about the byte order
    if dtype == array.dtype:
        return array
    if array.nbytes % dtype.itemsize:
        raise UsageError(f"{argument} has {array.nbytes} bytes, which is not a whole number of items of type {dtype}")
    return array.view(np.uint8).view(dtype)


def _describes_records(datatype: Any, dtype: np.dtype[Any]) -> bool:
    """Return whether a derived datatype has all fields of a structured type, as one of ``mpi4py.util.dtlib`` has."""
    if dtype.names is None or isinstance(datatype, str) or datatype.is_predefined:
        return False
    from mpi4py.util.dtlib import to_numpy_dtype

    try:
        theirs = np.dtype(to_numpy_dtype(datatype))
    except ValueError:
        return False
    return theirs.itemsize == dtype.itemsize and have_same_numbers(theirs, dtype)


def _exported(data: Any, argument: str) -> NDArray[Any]:
    """Return an array with the memory that an object exports, by the buffer protocol or by DLPack."""
    with suppress(TypeError):
        return np.asarray(data if isinstance(data, np.ndarray) else memoryview(data))
    if not hasattr(data, "__dlpack__"):
        raise UsageError(
            f"{argument}={data!r} is not a buffer: use an array here, or the lower-case method for other objects"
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
    return isinstance(value, (int, np.integer))  # `|` would make a new type in each call


def fill(target: NDArray[Any], value: object, whence: str) -> int:
    """Copy a received value into a buffer. Return the number of bytes."""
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
    """Return the bytes of an array as a buffer of another type needs them. Refuse if they would be other numbers."""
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
    """Raise `UsageError` if two tasks give different buffers to a reduction. NumPy would broadcast or convert them."""
    is_same_type = is_same_but_for_order(one.dtype, other.dtype) or bool in (
        one.dtype,
        other.dtype,
    )  # `MPI.LAND` makes booleans
    if one.size != other.size or not is_same_type:
        raise UsageError(
            f"a reduction combines {one.size} items of type {one.dtype} with {other.size} of type {other.dtype}: all "
            "tasks need buffers of the same size and type"
        )


def check_reduction(given: NDArray[Any], target: NDArray[Any], name: str = "sendbuf") -> None:
    """Check that a receive buffer has as many items as there are to combine, and of the same type.

    Raises
    ------
    UsageError
        It has not. mpi4py refuses this too.
    """
    if not is_same_but_for_order(given.dtype, target.dtype) or given.size != target.size:
        raise UsageError(
            f"{name} has {given.size} items of type {given.dtype}, but recvbuf has {target.size} of type "
            f"{target.dtype}: a reduction needs the same number and type in both"
        )


def fill_reduced(target: NDArray[Any], found: object) -> None:
    """Copy the result of a reduction into a buffer. `MPI.LAND` makes booleans of numbers, which become 0 and 1."""
    if not isinstance(found, np.ndarray):
        raise UsageError(f"op returned {type(found).__name__}, not an array: use the lower-case method")
    if found.size != target.size or not np.can_cast(found.dtype, target.dtype):
        raise UsageError(
            f"the reduction has {found.size} items of type {found.dtype}, but recvbuf has {target.size} of type "
            f"{target.dtype}: all tasks need buffers of the same size and type"
        )
    fill(target, found.astype(target.dtype, copy=False), "the reduction")


def dtype_of(datatype: Any) -> np.dtype[Any] | None:
    """Return the equivalent of a basic datatype such as ``MPI.DOUBLE``, or None for anything else."""
    with suppress(UsageError):
        return _dtype(datatype, "buf") if hasattr(datatype, "Get_extent") else None
    return None


def _dtype(datatype: Any, argument: str) -> np.dtype[Any]:
    if isinstance(datatype, str):
        return np.dtype(datatype)
    if not datatype.is_predefined:  # it may have gaps, or put the items into another order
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
