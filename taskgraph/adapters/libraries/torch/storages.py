"""The storages of tensors, as the host reads and writes them."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from taskgraph.adapters.arrays import DeviceAllocation, RestoredAllocation, selected_device
from taskgraph.adapters.arrays import device as select_device
from taskgraph.adapters.libraries.torch.accelerators import accelerator_type

torch: Any = import_module("torch")


def is_without_shape(tensor: Any) -> bool:
    """Return whether a tensor gets its shape and its type only later, such as the weight of a new `LazyLinear`."""
    return hasattr(type(tensor), "cls_to_become")


def is_without_data(tensor: Any) -> bool:
    """Return whether a tensor has no data: not yet, or no longer. To read one whose storage was freed would crash."""
    if is_without_shape(tensor) or tensor.is_meta:
        return True
    is_usual = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return is_usual and not tensor.is_nested and tensor.numel() > 0 and not tensor.untyped_storage().nbytes()


def is_dense(tensor: Any) -> bool:
    """Return whether the elements of a tensor are those in its storage. A class that wraps others has none there."""
    if is_without_data(tensor) or hasattr(tensor, "__tensor_flatten__") or tensor.layout != torch.strided:
        return False
    if not tensor.is_cpu and type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return False
    return not (tensor.is_quantized or tensor.is_conj() or tensor.is_neg())


class _Bytes:
    """Shows NumPy the memory of a storage. After ``tensor.numpy()`` the program could no longer resize that."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage
        self.__array_interface__ = {"data": (storage.data_ptr(), False), "shape": (storage.nbytes(),), "typestr": "|u1"}


def bytes_of(storage: Any) -> NDArray[np.uint8]:
    """Return the memory of a storage on the CPU. It is valid until the program goes on."""
    return np.asarray(_Bytes(storage))


def view_of(storage: Any, dtype: Any, *form: Any) -> Any:
    """Return a tensor in a storage, given its offset, shape and strides; or one of all its elements."""
    return torch.empty(0, dtype=dtype, device=storage.device).set_(storage, *form)


def copy_on_cpu(tensor: Any) -> Any:
    """Return a copy of a tensor. On a device ``cpu()`` would first make a contiguous copy there."""
    if tensor.is_cpu or not is_dense(tensor) or not tensor.numel():
        return tensor.to("cpu", copy=True)
    span = 1 + sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.as_strided((span,), (1,)).cpu().as_strided(tensor.shape, tensor.stride())


class DeviceStorage(DeviceAllocation):
    """A storage on an accelerator."""

    def __init__(self, storage: Any) -> None:
        self.storage = storage
        self.device, self.address, self.nbytes = str(storage.device), storage.data_ptr(), storage.nbytes()

    @classmethod
    def of(cls, array: Any) -> Self | None:
        """Return the storage of a tensor, if that is on a device."""
        if not isinstance(array, torch.Tensor) or array.is_cpu or not is_dense(array):
            return None
        if array.device.type != accelerator_type():
            return None  # XLA, for example, has no memory behind its storages
        storage = array.untyped_storage()
        return cls(storage) if storage.nbytes() else None

    @classmethod
    def new(cls, device: str, nbytes: int) -> Self:
        """Allocate a storage."""
        return cls(torch.empty(nbytes, dtype=torch.uint8, device=device).untyped_storage())

    @staticmethod
    def own_device() -> Any:
        """Return the device of this process. Pickles refer to this function."""
        return select_device("torch")

    @staticmethod
    def on_own_device(tensor: Any, requires_grad: bool) -> Any:
        """Return a tensor of the CPU on the device of this process. Pickles refer to this function."""
        return tensor.to(select_device("torch")).requires_grad_(requires_grad)

    @property
    def saved_device(self) -> str:
        """The name of the device, without a number if it is that of this process."""
        return str(self.storage.device.type) if self.storage.device == selected_device("torch") else self.device

    @classmethod
    def restored_device(cls, saved: str) -> str:
        """Return the name with a number."""
        return saved if ":" in saved else f"{saved}:{cls.own_device().index or 0}"

    def _read_into(self, target: NDArray[np.uint8]) -> None:
        torch.accelerator.synchronize(self.device)  # a copy waits only for the current stream
        torch.from_numpy(target).copy_(view_of(self.storage, torch.uint8))

    def write(self, source: NDArray[np.uint8]) -> None:
        """Copy bytes from the host."""
        torch.accelerator.synchronize(self.device)
        writable = np.asarray(_Writable(source))
        view_of(self.storage, torch.uint8).copy_(torch.from_numpy(writable))


def reduce_device(device: Any) -> Any:
    """Return how to make a ``torch.device`` again, in any process."""
    is_own = device.index is not None and device == selected_device("torch")
    return (DeviceStorage.own_device, ()) if is_own else device.__reduce__()


def reduce_pending(tensor: Any) -> Any:
    """Return how to make a tensor again, in any process. PyTorch's own pickle has the number of its device."""
    if tensor.is_cpu or vars(tensor) or tensor.device != selected_device("torch"):
        return tensor.__reduce_ex__(5)
    return DeviceStorage.on_own_device, (tensor.detach().cpu(), tensor.requires_grad)


class _Writable:
    """Hides that an array is read-only. PyTorch would warn of that, although it only reads."""

    def __init__(self, array: NDArray[np.uint8]) -> None:
        self._array = array
        self.__array_interface__ = array.__array_interface__ | {"data": (array.ctypes.data, False)}


def on_device(restored: RestoredAllocation, dtype: Any, offset: int, shape: Any, strides: Any, has_grad: bool) -> Any:
    """Return a tensor in a restored storage."""
    return view_of(restored.memory.storage, dtype, offset, shape, strides).requires_grad_(has_grad)
