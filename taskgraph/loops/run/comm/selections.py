"""Send and receive what a derived datatype of MPI selects from a buffer, such as a column of a matrix."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.buffers import BufferMessage, divide, fill, memory, split
from taskgraph.loops.run.comm.constants import loaded
from taskgraph.loops.run.comm.item_types import native


class Selection(np.ndarray[Any, np.dtype[np.uint8]]):
    """The selected bytes, one after the other."""

    _memory: NDArray[np.uint8]
    _datatype: Any
    _dtype: np.dtype[Any]

    def receive(self, value: object, whence: str) -> None:
        """Write a received array into the buffer that the bytes come from."""
        if isinstance(value, np.ndarray):
            value = value.astype(native(value.dtype), copy=False)
        fill(self, value, whence)
        if self.size:
            self._datatype.Unpack(_swapped(np.asarray(self), self._dtype), 0, self._memory, loaded().COMM_SELF)


def _swapped(packed: NDArray[np.uint8], dtype: np.dtype[Any]) -> NDArray[np.uint8]:
    """Convert packed bytes between the byte order of their buffer and that of the machine, in which they travel."""
    return packed if dtype.isnative else packed.view(dtype).byteswap().view(np.uint8)


def is_selection(buffer: Any) -> bool:
    """Return whether a buffer argument has a derived datatype."""
    if not isinstance(buffer, (list, tuple)) or len(buffer) < 2:
        return False
    return hasattr(buffer[-1], "Get_extent") and not buffer[-1].is_predefined


def with_own_datatype(buffer: Any) -> tuple[Any, ...]:
    """Return a buffer argument with a copy of its derived datatype. MPI allows to free that while a request is open."""
    return *buffer[:-1], _datatype_from(pickle.dumps(buffer[-1]))


@cache
def _datatype_from(description: bytes) -> Any:
    return pickle.loads(description).Commit()


def select(buffer: Any, argument: str) -> Selection:
    """Return what a buffer argument selects, as in ``[array, 1, column]``.

    Raises
    ------
    UsageError
        The memory is too short for the datatype, or is not contiguous.
    """
    data, count, start, datatype = split(buffer, argument)
    return _select(memory(BufferMessage(data), argument), count, int(start or 0), datatype, argument)


def _select(array: NDArray[Any], count: Any, start: int, datatype: Any, argument: str) -> Selection:
    if array.dtype.names and array.dtype != native(array.dtype):
        raise UsageError(
            f"{argument} has records of type {array.dtype}, but its datatype needs native byte order: convert them "
            "with array.astype(array.dtype.newbyteorder('='))"
        )
    extent = datatype.extent
    own = array.view(np.uint8)[start * extent :]
    if count is None:
        count = len(own) // extent or min(len(own), 1)  # memory that is too short for one item is a mistake
    count = int(count)
    # The items of a resized datatype, such as the columns of a matrix, reach beyond their extent.
    end = max(count * extent, (count - 1) * extent + datatype.true_ub) if count else 0
    if count < 0 or start < 0 or end > len(own):
        raise UsageError(
            f"{argument}: {count} items of a datatype with an extent of {extent} bytes do not fit into {len(own)} bytes"
        )
    packed = np.empty(count * datatype.size, np.uint8)
    if count:
        datatype.Pack(own[: count * extent], packed, 0, loaded().COMM_SELF)
    selection = _swapped(packed, array.dtype).view(Selection)
    selection._memory, selection._datatype, selection._dtype = own[: count * extent], datatype, array.dtype
    return selection


class Selections(NamedTuple):
    """A buffer with a part for each task, whose counts and displacements are in items of a derived datatype."""

    array: NDArray[Any]
    counts: Sequence[int]
    starts: Sequence[int]
    datatype: Any
    argument: str

    def part(self, rank: int) -> Selection:
        """Return the part of one task."""
        return _select(self.array, self.counts[rank], self.starts[rank], self.datatype, self.argument)

    def parts(self) -> list[NDArray[Any]]:
        """Return the bytes of the parts of all tasks."""
        return [np.asarray(self.part(rank)) for rank in range(len(self.counts))]


def selections(buffer: Any, size: int, argument: str, *, may_differ: bool) -> Selections:
    """Do the same as `buffers.vector`, for a buffer argument with a derived datatype."""
    message = split(buffer, argument)
    array = memory(BufferMessage(message.data), argument)
    items = array.nbytes // message.datatype.extent
    return Selections(array, *divide(message, items, size, argument, may_differ=may_differ), message.datatype, argument)
