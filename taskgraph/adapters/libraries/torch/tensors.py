"""Tensors, with their gradients, hooks and attributes.

Tensors and arrays of NumPy that share their memory still do so afterwards. ``backward()`` never reaches a tensor that
an earlier step has computed, so only the hooks of leaves count.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.adapters import Kind, Parts, Reduced, checksum
from taskgraph.adapters.arrays import (
    LARGE,
    AllocationOf,
    ArrayContent,
    DevicePlace,
    Hooks,
    Memory,
    SavedAllocations,
    address_of,
    base_of,
)
from taskgraph.adapters.libraries.torch.storages import (
    DeviceStorage,
    bytes_of,
    copy_on_cpu,
    is_dense,
    is_without_data,
    is_without_shape,
    on_device,
    view_of,
)
from taskgraph.errors import UsageError

torch: Any = import_module("torch")

_TABLES = "_backward_hooks", "_post_accumulate_grad_hooks"
"""The attributes of a tensor that `register_hook` and `register_post_accumulate_grad_hook` fill."""


def reduce_tensor(tensor: Any) -> tuple[Any, ...] | None:
    """Return how to make a tensor again, or None if PyTorch knows that.

    PyTorch forgets the gradient. It cannot pickle how a tensor was computed, so `backward` must not need that later.
    """
    if not tensor.is_leaf:
        _refuse_backward(tensor)
        return _computed, (tensor.detach(),)
    if tensor.grad is not None:
        return *tensor.__reduce_ex__(5)[:2], tensor.grad, None, None, set_gradient
    return None


def _computed(tensor: Any) -> Any:
    let_seem_computed(tensor)
    return tensor


def let_seem_computed(tensor: Any) -> None:
    """Let PyTorch treat a restored tensor as one that was computed, so that the program may add to it in place."""
    if tensor.is_leaf:
        data, start = tensor.detach().clone(), tensor.new_zeros((), requires_grad=True)
        _refuse_backward(start)
        tensor.requires_grad_(False).add_(start)
        tensor.data.copy_(data)  # the addition has changed -0.0


def _refuse_backward(tensor: Any) -> None:
    """Let ``backward()`` fail when it reaches a tensor."""
    if _raise not in (tensor._backward_hooks or {}).values():
        tensor.register_hook(_raise)


def _raise(gradient: object) -> None:
    raise UsageError(
        "backward() reaches a tensor that was computed in an earlier step, and taskgraph cannot save its autograd "
        "graph: call backward() in the same step, with an inner loop over range if necessary, and keep only "
        "tensor.detach() for later steps"
    )


def arrays_of(tensor: Any) -> list[NDArray[Any]]:
    """Return copies of the numbers in a tensor. A sparse one has some for the places of its elements too."""
    if is_without_data(tensor):
        return []
    own = tensor.detach()
    names = {
        "torch.sparse_coo": ("_indices", "_values"),
        "torch.sparse_csr": ("crow_indices", "col_indices", "values"),
        "torch.sparse_csc": ("ccol_indices", "row_indices", "values"),
        "torch.sparse_bsr": ("crow_indices", "col_indices", "values"),
        "torch.sparse_bsc": ("ccol_indices", "row_indices", "values"),
    }.get(str(tensor.layout))
    parts = [getattr(own, name)() for name in names] if names else [own]
    return [_numbers(copy_on_cpu(part)) for part in parts]  # without a copy the program could not resize the tensor


def _numbers(tensor: Any) -> NDArray[Any]:
    """Return a dense tensor as an array. NumPy does not know each type, such as bfloat16."""
    try:
        found: NDArray[Any] = tensor.numpy()
    except TypeError:
        found = tensor.reshape(-1).view(torch.uint8).numpy()
    return found


def state_of_module(value: Any) -> dict[str, object]:
    """Return what ``load_state_dict`` takes."""
    found: dict[str, object] = {}
    for prefix, module in value.named_modules(remove_duplicate=False):  # `state_dict` would run the program's hooks
        buffers = {name: one for name, one in module._buffers.items() if name not in module._non_persistent_buffers_set}
        tensors = (one for one in (module._parameters | buffers).items() if one[1] is not None)
        found.update((f"{prefix}.{name}".removeprefix("."), one) for name, one in tensors)
    return found


def hooks_of(tensor: Any) -> list[Hooks]:
    """Return the hooks that a tensor has now."""
    tables = ((name, getattr(tensor, name, None)) for name in _TABLES if tensor.is_leaf)
    return [Hooks(name, table, list(table.items())) for name, table in tables if table is not None]


def set_hooks(tensor: Any, tables: Iterable[Hooks]) -> None:
    """Give a tensor the hooks that `hooks_of` has returned, and no others."""
    for one in hooks_of(tensor):
        one.table.clear()
    for name, table, hooks in tables:
        table.clear()
        table.update(hooks)
        if getattr(tensor, name) is not table:
            setattr(tensor, name, table)


def with_hooks(made: tuple[Any, ...], tensor: Any) -> tuple[Any, ...]:
    """Return how to make a tensor again with its gradient and its hooks, given how to make it."""
    return *made[:2], (tensor.grad, hooks_of(tensor)), None, None, _complete


def _complete(tensor: Any, state: tuple[Any, list[Hooks]]) -> None:
    tensor.grad = state[0]
    set_hooks(tensor, state[1])


def _with_attributes(made: Reduced, tensor: Any) -> Reduced:
    """Add the attributes of a tensor to how it is made. The pickle of a subclass has them already, if it is a leaf."""
    if not vars(tensor) or (type(tensor) is not torch.Tensor and tensor.is_leaf):
        return made
    state, _, _, fill = made[2:] or (None,) * 4
    return *made[:2], (dict(vars(tensor)), fill, state), None, None, _set_attributes


def _set_attributes(tensor: Any, content: tuple[dict[str, object], Callable[[Any, Any], None] | None, Any]) -> None:
    attributes, fill, state = content
    vars(tensor).update(attributes)
    if fill is not None:
        fill(tensor, state)


def set_gradient(tensor: Any, gradient: Any) -> None:
    """Assign the gradient of a tensor."""
    tensor.grad = gradient


class Storages:
    """The memory of the tensors and arrays in a pickle.

    Parameters
    ----------
    known
        The tensors and arrays that the restored function has too.
    """

    def __init__(self, known: Iterable[Any] = ()) -> None:
        self._whole: dict[int, Any] = {}
        self._own: dict[int, Any] = {}
        self._arrays: list[NDArray[Any]] = []  # those that are no views, sorted by address
        known = list(known)
        self._on_devices = SavedAllocations(DeviceStorage, known)
        for one in known:
            if isinstance(one, np.ndarray):
                self._whole.setdefault(address_of(one), one)
            elif isinstance(one, torch.Tensor) and _is_plain(one):
                self._whole[one.untyped_storage().data_ptr()] = one
        self._arrays += (one for one in known if isinstance(one, np.ndarray) and base_of(one) is None)
        self._arrays.sort(key=address_of)

    def is_shared(self, array: NDArray[Any]) -> bool:
        """Return whether an array shares the memory of a tensor. Remember the array if it does not."""
        if not array.size or base_of(array) is not None:
            return False
        if array.dtype.kind not in "biufc" or not array.flags.writeable or min(array.strides, default=0) < 0:
            return False  # it can be no tensor
        if type(array.base) is torch.Tensor:
            return True
        if (address := address_of(array)) not in self._whole:
            self._whole[address] = array
            insort(self._arrays, array, key=address_of)
        return self._whole[address] is not array

    def _within_array(self, storage: Any) -> NDArray[Any] | None:
        """Return the bytes of a storage as a view of the array that it lies in, as after ``from_numpy(w[4:])``."""
        at = bisect_right(self._arrays, storage.data_ptr(), key=address_of)
        if not at or not (array := self._arrays[at - 1]).flags.forc or array.dtype.hasobject:
            return None
        start = storage.data_ptr() - address_of(array)
        end = start + storage.nbytes()
        return array.ravel("K").view(np.uint8)[start:end] if end <= array.nbytes else None

    def reduce(self, value: Any, is_state: bool) -> Reduced | None:
        """Return how to make a tensor or an array again. A result or a message needs no hooks."""
        if not isinstance(value, torch.Tensor):
            return self._on_devices.reduce(value) or self._reduce(value)
        if id(value) in self._own:
            data = bytes_of(value.untyped_storage())
            return _memory, (ArrayContent(data) if is_state and data.nbytes >= LARGE else data.copy(),)
        made = self._reduce(value) or (self._reduce_on_device(value) if is_state else None)
        if is_state and hooks_of(value):
            made = with_hooks(made or value.__reduce_ex__(5), value)
        made = made or reduce_tensor(value)
        return _with_attributes(made, value) if made and is_state else made

    def _reduce_on_device(self, tensor: Any) -> Reduced | None:
        is_usual = type(tensor) is torch.Tensor and tensor.grad_fn is None
        saved = self._on_devices.stand_in(tensor) if is_usual else None
        return None if saved is None else _as_view(on_device, saved, tensor)

    def _reduce(self, value: Any) -> Reduced | None:
        """Return how to make a tensor or an array again. None: its own way is right, or it is something else."""
        if type(value) is np.ndarray and self.is_shared(value):
            base: Any = value.base
            is_own = type(base) is torch.Tensor and base.shape == value.shape
            return _array, (base if is_own else torch.from_numpy(value),)
        if type(value) is not torch.Tensor or not _is_plain(value) or value.grad_fn is not None:
            return None
        storage = value.untyped_storage()
        if storage.nbytes() == 0:
            return None
        whole = self._whole.get(storage.data_ptr())
        if whole is None and not storage.resizable():  # PyTorch can resize the memory that it has allocated itself
            whole = self._within_array(storage)
        if whole is None:
            whole = view_of(storage, torch.uint8)
            self._whole[storage.data_ptr()] = self._own[id(whole)] = whole
        return _as_view(_tensor, whole, value)


def _as_view(make: Callable[..., Any], whole: object, tensor: Any) -> Reduced:
    form = tensor.dtype, tensor.storage_offset(), tuple(tensor.shape), tensor.stride(), tensor.requires_grad
    made = make, (whole, *form)
    return made if tensor.grad is None else (*made, tensor.grad, None, None, set_gradient)


def _is_plain(tensor: Any) -> bool:
    return bool(tensor.is_cpu) and is_dense(tensor)


class _Borrowed:
    """Stands for the data of a tensor that fills its storage. It is read as a view of the snapshot."""

    def __init__(self, tensor: Any) -> None:
        self._tensor = tensor

    def __reduce__(self) -> Reduced:
        own = self._tensor
        data = ArrayContent(bytes_of(own.untyped_storage()))
        return _tensor, (data, own.dtype, own.storage_offset(), tuple(own.shape), own.stride(), False)


def _memory(data: NDArray[Any]) -> Any:
    return torch.tensor(data, device="cpu")  # PyTorch could not resize the memory of NumPy


def _array(tensor: Any) -> Any:
    return tensor.numpy()


def _tensor(whole: Any, dtype: Any, offset: int, shape: Any, strides: Any, requires_grad: bool) -> Any:
    if isinstance(whole, np.ndarray):  # a read-only one is a view of a snapshot, which the tensor must not write to
        whole = torch.from_numpy(whole) if whole.flags.writeable else _memory(whole)
    storage = whole.untyped_storage()
    return view_of(storage, dtype, offset, shape, strides).requires_grad_(requires_grad)


class TensorKind(Kind):
    """A tensor of PyTorch: its data, its gradient, and `requires_grad`."""

    levels = 1
    has_attributes = False
    is_tensor = True

    def parts(self, value: Any) -> Parts:
        """Return the gradient."""
        return [(".grad", value.grad)] if value.is_leaf else ()

    def content(self, value: Any) -> Any:
        """Return a copy of the data, `requires_grad` and the gradient."""
        if is_without_data(value):
            return None
        data = value.detach().clone()
        return (data, value.requires_grad, value.grad) if value.is_leaf else (data, None, None)

    def is_on_device(self, value: Any) -> bool:
        """Return whether the tensor has a storage on an accelerator."""
        return DeviceStorage.of(value) is not None

    def borrow(self, value: Any) -> Any:
        """Return the same as `content`, without a copy of a large tensor or of one on a device."""
        if value.is_leaf and self.is_on_device(value):
            view = view_of(value.untyped_storage(), value.dtype, value.storage_offset(), value.shape, value.stride())
            return view, value.requires_grad, value.grad, AllocationOf(view)
        is_usual = type(value) in (torch.Tensor, torch.nn.Parameter) and _is_plain(value) and value.is_leaf
        if is_usual and LARGE <= value.nbytes == value.untyped_storage().nbytes():
            return _Borrowed(value), value.requires_grad, value.grad
        return self.content(value)

    def memory(self, value: Any) -> Memory | None:
        """Return the numbers of a tensor on the CPU."""
        if not _is_plain(value):
            return None
        storage, size, (dtype, element) = value.untyped_storage(), value.element_size(), _types_of(value)
        if not value.numel():
            return Memory(np.empty(tuple(value.shape), dtype), "tensor", element)
        whole = bytes_of(storage)
        strides = [size * stride for stride in value.stride()]
        array = np.ndarray(tuple(value.shape), dtype, whole, size * value.storage_offset(), strides)
        return Memory(array, "tensor", element, whole)

    def some_elements(self, value: Any, count: int) -> Memory | None:
        """Return a copy of the numbers in the middle of a tensor on an accelerator."""
        if not value.is_contiguous():
            return None
        torch.accelerator.synchronize(value.device)  # a copy waits only for the current stream
        first = max(value.numel() - count, 0) // 2
        return self.memory(value.detach().view(-1)[first : first + count].cpu())

    def place_on_device(self, value: Any) -> DevicePlace | None:
        """Return where a tensor lies in its storage on an accelerator."""
        if (storage := DeviceStorage.of(value)) is None:
            return None
        size, (dtype, element) = value.element_size(), _types_of(value)
        strides = tuple(size * stride for stride in value.stride())
        offset = size * value.storage_offset()
        return DevicePlace(storage.key, offset, dtype, tuple(value.shape), strides, "tensor", element)

    def fill(self, value: Any, content: Any) -> None:
        """Restore a tensor."""
        data, requires_grad, gradient, *on_a_device = content
        if is_without_shape(value):
            value.__class__ = value.cls_to_become
        if on_a_device:  # the data are a view of the restored storage, which mostly is that of the tensor already
            on_a_device[0].write()
            value.data = data
        elif value.shape == data.shape and not value.is_sparse:
            value.data.copy_(data)
        else:
            value.data = data.clone()
        if requires_grad is None:
            let_seem_computed(value)
        elif value.is_leaf:
            value.requires_grad_(requires_grad)
            value.grad = gradient

    def detached(self, content: Any) -> object:
        """Return a tensor with the saved numbers and gradient."""
        data, _, gradient, *on_a_device = content
        if on_a_device and (saved := on_a_device[0].unwritten) is not None:
            data = _tensor(saved, data.dtype, data.storage_offset(), data.shape, data.stride(), False)
        if gradient is not None and gradient.shape == data.shape:
            data.grad = gradient if gradient.device == data.device else gradient.to(data.device)
        return data

    def numbers(self, value: Any) -> NDArray[Any] | None:
        """Return the numbers of a dense tensor."""
        memory = self.memory(value.detach().cpu()) if is_dense(value) else None
        return None if memory is None else memory.array

    def set_numbers(self, value: Any, numbers: NDArray[Any]) -> None:
        """Assign the numbers."""
        data = torch.from_numpy(np.require(numbers, requirements=["C", "W"])).view(value.dtype)
        if value.shape == data.shape:
            value.data.copy_(data)
        else:
            value.data = data.to(value.device, copy=True)

    def hooks(self, value: Any) -> list[Hooks]:
        """Return the hooks."""
        return hooks_of(value)

    def set_hooks(self, value: Any, hooks: Iterable[Hooks]) -> None:
        """Assign the hooks."""
        set_hooks(value, hooks)

    def set_aside(self, value: Any) -> Callable[[], None]:
        """Return a function that restores the hooks and the version counter."""
        # When another task has changed the tensor between the halves of a step, `backward()` would refuse to use it.
        has_version = not is_without_shape(value) and not value.is_inference()
        version = torch.autograd.grad_mode._unsafe_preserve_version_counter(value) if has_version else nullcontext()
        hooks = hooks_of(value)

        def restore() -> None:
            version.__exit__(None, None, None)
            set_hooks(value, hooks)

        return restore


def _types_of(tensor: Any) -> tuple[np.dtype[Any], str]:
    """Return the type as which NumPy reads the elements of a tensor, and its name in PyTorch."""
    element = str(tensor.dtype).removeprefix("torch.")
    is_known = getattr(np.sctypeDict.get(element), "__module__", "") == "numpy"  # JAX adds its own bfloat16
    return np.dtype(element if is_known else f"u{tensor.element_size()}"), element


def digest_of(tensor: Any) -> int:
    """Return a checksum of the numbers in a tensor."""
    is_usual = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.dtype in (torch.float32, torch.float64)
    if is_usual and (memory := TensorKind().memory(tensor)) is not None:  # the same checksum, without a copy
        return checksum([checksum(memory.array)])
    return checksum([checksum(part) for part in arrays_of(tensor)])


def size_of(tensor: Any) -> int:
    """Return the number of bytes in a tensor."""
    return 0 if is_without_shape(tensor) or tensor.layout != torch.strided else int(tensor.nbytes)
