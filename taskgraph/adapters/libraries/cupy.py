"""CuPy: arrays with their views. The generators of `cupy.random` cannot be read, and the job says so.

Tested with a stand-in that has its interface, and with no version of CuPy itself: `make gpu-test` does that.
"""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from taskgraph.adapters import Kind, Numbers, Reduced, checksum, declare, not_protected, register_generators
from taskgraph.adapters.arrays import (
    AllocationOf,
    Cause,
    DeviceAllocation,
    DevicePlace,
    RestoredAllocation,
    SavedAllocations,
    register_arrays,
    register_devices,
    selected_device,
)
from taskgraph.adapters.arrays import device as select_device

cupy: Any = import_module("cupy")

_OF_HARDWARE = {46, 100, 214, 220, 719, 802, 999}
"""Values of ``cudaError_t``: no device or none available, ECC, NVLink, a failed launch, not ready, unknown."""


class CupyMemory(DeviceAllocation):
    """The memory that an array and its views point into."""

    def __init__(self, memory: Any) -> None:
        self.memory = memory
        self.device, self.address, self.nbytes = f"cupy:{memory.device_id}", memory.ptr, memory.size

    @classmethod
    def of(cls, array: Any) -> Self | None:
        """Return the memory of an array."""
        return cls(array.data.mem) if isinstance(array, cupy.ndarray) and array.size else None

    @classmethod
    def new(cls, device: str, nbytes: int) -> Self:
        """Allocate memory."""
        with cupy.cuda.Device(int(device.removeprefix("cupy:"))):
            return cls(cupy.cuda.alloc(nbytes).mem)

    @staticmethod
    def own_device() -> Any:
        """Return the device of this process. Pickles refer to this function."""
        return select_device("cupy")

    @property
    def saved_device(self) -> str:
        """The name of the device, without a number if it is that of this process."""
        return "cupy" if _is_own(self.memory.device_id) else self.device

    @classmethod
    def restored_device(cls, saved: str) -> str:
        """Return the name with a number."""
        return saved if ":" in saved else f"cupy:{cls.own_device().id}"

    def _read_into(self, target: NDArray[np.uint8]) -> None:
        with cupy.cuda.Device(self.memory.device_id) as device:
            device.synchronize()
            cupy.cuda.MemoryPointer(self.memory, 0).copy_to_host(target.ctypes.data, target.nbytes)

    def write(self, source: NDArray[np.uint8]) -> None:
        """Copy bytes from the host."""
        with cupy.cuda.Device(self.memory.device_id) as device:
            device.synchronize()
            cupy.cuda.MemoryPointer(self.memory, 0).copy_from_host(source.ctypes.data, source.nbytes)
            device.synchronize()


def _select(local_rank: int) -> Any:
    device = cupy.cuda.Device(local_rank % cupy.cuda.runtime.getDeviceCount())
    device.use()
    return device


def _is_own(number: int) -> bool:
    return getattr(selected_device("cupy"), "id", None) == number


def _reduce_device(device: Any) -> Reduced:
    return (CupyMemory.own_device, ()) if _is_own(device.id) else (cupy.cuda.Device, (device.id,))


def _offset(array: Any) -> int:
    return int(array.data.ptr - array.data.mem.ptr)


def _view(restored: RestoredAllocation, offset: int, shape: Any, dtype: Any, strides: Any) -> Any:
    return cupy.ndarray(shape, dtype, cupy.cuda.MemoryPointer(restored.memory.memory, offset), strides)


class _Views:
    """The `SharedMemory` of arrays."""

    def __init__(self, known: Iterable[Any]) -> None:
        self._allocations = SavedAllocations(CupyMemory, known)

    def is_shared(self, array: NDArray[Any]) -> bool:
        return False

    def reduce(self, value: Any, is_state: bool) -> Reduced | None:
        if is_state and type(value) is cupy.ndarray and (saved := self._allocations.stand_in(value)):
            return _view, (saved, _offset(value), value.shape, value.dtype, value.strides)
        return self._allocations.reduce(value)


class _Array(Kind):
    levels = 1
    is_tensor = True

    def content(self, value: Any) -> Any:
        return value.get()

    def borrow(self, value: Any) -> Any:
        return (_offset(value), AllocationOf(value)) if value.size else None

    def fill(self, value: Any, content: Any) -> None:
        if isinstance(content, np.ndarray):
            value[...] = cupy.asarray(content)
            return
        offset, restored = content
        restored.write()
        if restored.memory.address != value.data.mem.ptr:  # the memory pool has given it a block of another size
            value[...] = _view(restored, offset, value.shape, value.dtype, value.strides)

    def is_on_device(self, value: Any) -> bool:
        return True

    def place_on_device(self, value: Any) -> DevicePlace | None:
        if (memory := CupyMemory.of(value)) is None:
            return None
        return DevicePlace(memory.key, _offset(value), value.dtype, value.shape, value.strides)


class _Random:
    """The generators of `cupy.random`. cuRAND has no call that returns their state."""

    def objects(self) -> dict[str, object]:
        return {}

    def take(self) -> None:
        if cupy.random._generator._random_states:
            remedy = "The result is the same only if each step that draws calls cupy.random.seed(...) first"
            not_protected("cupy.random", "a cuRAND generator, whose state cannot be read", remedy)

    def restore(self, state: None) -> None:
        pass

    def is_seeded(self) -> bool:
        return False

    def seeded(self, seed: int) -> None:
        return None


def _fault_in(error: BaseException) -> Cause | None:
    is_of_cuda = isinstance(error, cupy.cuda.runtime.CUDARuntimeError)
    return Cause.DEVICE if is_of_cuda and getattr(error, "status", 0) in _OF_HARDWARE else None


declare("cupy.ndarray", kind=_Array(), numbers=Numbers(lambda one: checksum(one.get()), lambda one: one.nbytes))
declare(lambda cls: cls is cupy.cuda.Device, reduce=_reduce_device)
register_devices("cupy", _select)
register_arrays(shared_memory=_Views, uses_devices=lambda: True, fault=_fault_in)
register_generators("cupy", _Random())
