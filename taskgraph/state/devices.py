"""State on a device: each allocation is saved once and as a whole, so that views of it stay views.

Rule 1: nothing is copied on the device. A step may need nearly all of its memory.
Rule 2: an allocation that the code before the loop makes again, its *home*, is restored in place.
Rule 3: to load a pickle changes nothing that the program has. A home is written when an array in it is filled.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.system.causes import Cause, fault_of
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.errors import DeviceFailed
from taskgraph.state.kind import Reduced
from taskgraph.state.packed import ArrayContent


class Readable(DeviceMemory):
    """Memory of a device that may fail while it is read."""

    @abstractmethod
    def _read_into(self, target: NDArray[np.uint8]) -> None: ...

    def read_into(self, target: NDArray[np.uint8]) -> None:
        """Copy the bytes to the host. Raises DeviceFailed."""
        try:
            self._read_into(target)
        except Exception as error:
            if fault_of(error) is Cause.DEVICE:
                raise DeviceFailed(error) from error
            raise


class DeviceAllocation(Readable):
    """The memory that some arrays of a library are views of. An adapter derives a class from this one."""

    @classmethod
    @abstractmethod
    def of(cls, array: Any) -> Self | None:
        """Return the allocation of an array. None: it is something else, is on no device, or has no bytes."""

    @classmethod
    @abstractmethod
    def new(cls, device: str, nbytes: int) -> Self:
        """Allocate memory."""

    @abstractmethod
    def write(self, source: NDArray[np.uint8]) -> None:
        """Copy bytes from the host. They have arrived when this returns."""

    @property
    def saved_device(self) -> str:
        """The name of the device in a snapshot. That of `taskgraph.device` should have one that all processes share."""
        return self.device

    @classmethod
    def restored_device(cls, saved: str) -> str:
        """Return the device of this process that a `saved_device` stands for."""
        return saved

    @property
    def key(self) -> tuple[str, int]:
        """What tells this allocation from others."""
        return self.device, self.address


class SavedAllocations:
    """The allocations of one library within one pickle, given the arrays that the restored program has too."""

    def __init__(self, cls: type[DeviceAllocation], known: Iterable[Any]) -> None:
        self._cls = cls
        self._homes = {memory.key: array for array in known if (memory := cls.of(array)) is not None}
        self._saved: dict[tuple[str, int], _Saved] = {}
        self._taken: dict[object, None] = {}

    def reduce(self, value: object) -> Reduced | None:
        """Return how to make an `AllocationOf` again, as a `RestoredAllocation`. None: it is something else."""
        saved = self.stand_in(value.array) if type(value) is AllocationOf else None
        return None if saved is None else (itself, (saved,))

    def stand_in(self, array: Any) -> object | None:
        """Return what the pickle loads as the `RestoredAllocation` of an array. None: it has none."""
        if (memory := self._cls.of(array)) is None:
            return None
        home = self._homes.get(memory.key)
        return self._saved.setdefault(
            memory.key, _Saved(ArrayContent(memory), self._cls, memory.saved_device, home, self._taken)
        )


class _Saved:
    def __init__(self, *arguments: object) -> None:
        self._arguments = arguments

    def __reduce__(self) -> Reduced:
        return RestoredAllocation, self._arguments


class RestoredAllocation:
    """A saved allocation, and the memory that it returns to.

    Parameters
    ----------
    data
        Its bytes; or the allocation itself, if the pickle is only tried.
    home
        An array of the program that was a view of it, or None.
    taken
        The homes that other allocations have taken. The loop may have separated two arrays that began as views.
    """

    def __init__(
        self, data: Any, cls: type[DeviceAllocation], device: str, home: object, taken: dict[object, None]
    ) -> None:
        self._data, there, device = data, cls.of(home), cls.restored_device(device)
        self.memory: Any
        if isinstance(data, DeviceAllocation):
            self.memory, self._data = data, None
        elif there is not None and (there.device, there.nbytes) == (device, data.nbytes) and there.key not in taken:
            self.memory, taken[there.key] = there, None
        else:
            self.memory = cls.new(device, data.nbytes)
            self.write()

    @property
    def unwritten(self) -> NDArray[np.uint8] | None:
        """The saved bytes, until they are on the device."""
        return self._data  # type: ignore[no-any-return]

    def write(self) -> None:
        """Copy the bytes to the device, unless that is done."""
        if self._data is not None:
            self.memory.write(self._data)
            self._data = None


class AllocationOf:
    """Stands for the allocation of an array in a content. `SavedAllocations.reduce` replaces it."""

    def __init__(self, array: Any) -> None:
        self.array = array


def itself(value: object) -> object:
    """Return the argument. A pickle calls this to put one object in the place of another."""
    return value
