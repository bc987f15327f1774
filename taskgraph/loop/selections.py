"""Send and receive what a derived datatype of MPI selects from a buffer, such as a column of a matrix."""

from __future__ import annotations

import pickle
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loop.buffers import Message, memory, split
from taskgraph.loop.constants import loaded


class Selection(np.ndarray[Any, np.dtype[np.uint8]]):
    """The selected bytes, one after the other. A receive fills them, and `put_back` writes them into the buffer."""

    _memory: NDArray[np.uint8]
    _datatype: Any

    def put_back(self) -> None:
        """Write the bytes into the buffer that they come from."""
        self._datatype.Unpack(np.asarray(self), 0, self._memory, loaded().COMM_SELF)


def is_selection(buffer: Any) -> bool:
    """Return whether a buffer argument has a derived datatype."""
    datatype: Any = buffer[-1] if isinstance(buffer, list | tuple) and len(buffer) > 1 else None
    return hasattr(datatype, "Get_extent") and not datatype.is_predefined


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
    data, counts, starts, datatype = split(buffer, argument)
    extent = datatype.extent
    own = memory(Message(data), argument).view(np.uint8)[int(starts or 0) * extent :]
    count = len(own) // extent if counts is None else int(counts)
    if not 0 < count <= len(own) // extent:
        raise UsageError(
            f"{argument}: {count} items of a datatype with an extent of {extent} bytes do not fit into {len(own)} bytes"
        )
    selection = np.empty(count * datatype.size, np.uint8).view(Selection)
    selection._memory, selection._datatype = own[: count * extent], datatype
    datatype.Pack(selection._memory, np.asarray(selection), 0, loaded().COMM_SELF)
    return selection
