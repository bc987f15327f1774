"""Keep large arrays and byte strings out of a pickle, so that a snapshot stores only the blocks that have changed.

Inside a pickle, a large value would be copied each time, and would shift whenever something before it changed in
length. So each *large value* becomes a separate part of the snapshot, and the pickle refers to it by index.
"""

from __future__ import annotations

import collections
import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.framework import Stored, size_of_part
from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects.views import address_of, base_of, memory_of

Large: TypeAlias = "NDArray[Any] | bytes | DeviceMemory"

_Copy: TypeAlias = Callable[[list[Any]], list[NDArray[Any]] | None]

LARGE = 4096
"""A value of at least this many bytes is stored outside the pickle."""


class Packed(NamedTuple):
    """A pickle, together with the large values that were kept out of it.

    Attributes
    ----------
    pickled
        The pickle. It refers to large values by their index.
    large
        The large values. The arrays are the program's own, not copies.
    table
        A description of the value that other programs can read (`taskgraph.state.saving.table`), or empty bytes.
    shared
        The indices of the large values that are expected to be the same in all tasks.
    """

    pickled: bytes = b""
    large: tuple[Large, ...] = ()
    table: bytes = b""
    shared: tuple[int, ...] = ()

    @property
    def nbytes(self) -> int:
        """The size of the pickle and of the large values."""
        return len(self.pickled) + sum(map(size_of_part, self.large))

    @property
    def shared_bytes(self) -> int:
        """The size of the shared values."""
        return sum(size_of_part(self.large[at]) for at in self.shared)

    def frozen(self, copy: _Copy | None = None, copy_shared: _Copy | None = None) -> Packed:
        """Return a copy that is not affected when the program changes its arrays.

        `copy_shared`, if given, is called to copy the list of shared arrays, and `copy` to copy all other arrays. If a
        function is missing or returns None, the arrays are copied in the ordinary way.
        """
        large, shared = list(self.large), frozenset(self.shared if copy_shared else ())
        for is_shared, function in (False, copy), (True, copy_shared):
            arrays = {at: one for at, one in enumerate(large) if not isinstance(one, bytes)}
            arrays = {at: one for at, one in arrays.items() if (at in shared) == is_shared}
            copies = function([*arrays.values()]) if function and arrays else None
            for at, one in zip(arrays, copies or [one.copy(order="K") for one in arrays.values()], strict=True):
                large[at] = one
        return self._replace(large=tuple(large))


class ArrayContent(NamedTuple):
    """Wraps an array that the restoring code copies at once, so that it can be unpickled as a view of the snapshot."""

    array: NDArray[Any] | DeviceMemory


def is_large(value: object) -> bool:
    """Return whether `value` is stored outside the pickle."""
    if type(value) is bytes:
        return len(value) >= LARGE
    if type(value) is not np.ndarray or value.nbytes < LARGE or value.dtype.hasobject:
        return False
    return (value.flags.c_contiguous or value.flags.f_contiguous) and (
        value.base is None or base_of(value) is memory_of(value) is None
    )


class Places:
    """Assigns each large value the position that it had in the previous snapshot.

    Snapshots are compared position by position. Without stable positions, a new value would shift all values after it,
    and they would be stored and sent again.
    """

    def __init__(self) -> None:
        self._before: list[tuple[int, int]] = []

    def parts(self, packed: Packed) -> list[Large]:
        """Return the parts of a snapshot. `from_parts` reverses this."""
        memory = [_memory(one) for one in packed.large]
        left = {one: at for at, one in enumerate(self._before)}
        places = [left.pop(one, -1) for one in memory]
        by_size: dict[int, list[int]] = collections.defaultdict(list)
        for (_, size), at in reversed(left.items()):
            by_size[size].append(at)
        for index, (_, size) in enumerate(memory):  # a new value takes the position of a vanished one of equal size
            if places[index] < 0 and by_size[size]:
                places[index] = by_size[size].pop()
        free = [at for some in by_size.values() for at in some]
        for index, place in enumerate(places):
            if place < 0:
                places[index] = free.pop() if free else len(self._before)
                if places[index] == len(self._before):
                    self._before.append((0, 0))
        parts: list[Large] = [pickle.dumps(places) + packed.pickled, *[b""] * len(self._before)]
        for place, one, where in zip(places, packed.large, memory, strict=True):
            parts[1 + place], self._before[place] = one, where
        return parts


def _memory(value: Large) -> tuple[int, int]:
    """Return address and size of a value."""
    if isinstance(value, DeviceMemory):
        return value.address, value.nbytes
    return (address_of(value), value.nbytes) if isinstance(value, np.ndarray) else (id(value), len(value))


def from_parts(parts: Sequence[Stored]) -> tuple[bytes, list[Stored]]:
    """Return the pickle in the parts of a snapshot, and the bytes of the large values that it refers to."""
    stream = io.BytesIO(parts[0])
    places = pickle.load(stream)
    return stream.read(), [parts[1 + place] for place in places]
