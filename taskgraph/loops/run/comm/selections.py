"""Send and receive buffers with a derived MPI datatype, such as one that selects a column of a matrix.

`comm` transfers contiguous arrays, but a derived datatype may select scattered bytes. So the sender packs the selected
bytes into a contiguous array with MPI's ``Pack``, and the receiver puts them in place with ``Unpack``.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.buffers import BufferMessage, divide, fill, memory, split
from taskgraph.loops.run.comm.constants import loaded
from taskgraph.loops.run.comm.item_types import native


class Selection(np.ndarray[Any, np.dtype[np.uint8]]):
    """A packed copy of the bytes that a derived datatype selects, which remembers the buffer that they came from."""

    _memory: NDArray[np.uint8]
    _datatype: Any
    _dtype: np.dtype[Any]

    def receive(self, value: object, whence: str) -> None:
        """Unpack the received array `value` into the original buffer. `whence` names the sender in error messages."""
        if isinstance(value, np.ndarray):
            value = value.astype(native(value.dtype), copy=False)
        fill(self, value, whence)
        if self.size:
            self._datatype.Unpack(_swapped(np.asarray(self), self._dtype), 0, self._memory, loaded().COMM_SELF)


def _swapped(packed: NDArray[np.uint8], dtype: np.dtype[Any]) -> NDArray[np.uint8]:
    """Swap the byte order of `packed` if its buffer's `dtype` is not native. Messages use the native byte order."""
    return packed if dtype.isnative else packed.view(dtype).byteswap().view(np.uint8)


def is_selection(buffer: Any) -> bool:
    """Return whether a buffer argument has a derived datatype."""
    if not isinstance(buffer, (list, tuple)) or len(buffer) < 2:
        return False
    return hasattr(buffer[-1], "Get_extent") and not buffer[-1].is_predefined


def with_own_datatype(buffer: Any) -> tuple[Any, ...]:
    """Return the buffer argument with a private copy of its derived datatype.

    A request needs the copy because MPI allows the program to free a datatype while a request still uses it.
    """
    return *buffer[:-1], _datatype_from(pickle.dumps(buffer[-1]))


@cache
def _datatype_from(description: bytes) -> Any:
    return pickle.loads(description).Commit()


def select(buffer: Any, argument: str) -> Selection:
    """Pack the bytes that a buffer argument with a derived datatype selects, as in ``[array, 1, column]``.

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
        # If the memory is not empty but too short for one item, use a count of 1 so that the check below fails.
        count = len(own) // extent or min(len(own), 1)
    count = int(count)
    # An item of a resized datatype, such as a matrix column, may reach beyond its extent. `true_ub` is its real end.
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
    """Like `buffers.Vector`, but the counts and displacements are measured in items of a derived datatype."""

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
