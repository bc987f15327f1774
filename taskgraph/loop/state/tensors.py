"""Copy tensors of PyTorch with their gradients, and refuse to go back through the steps before a boundary.

Tensors and arrays of NumPy that share their memory still do so afterwards.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loop.state.kind import Kind, Memory, Parts
from taskgraph.loop.state.views import address_of, base_of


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


def is_without_shape(tensor: Any) -> bool:
    """Return whether a tensor gets its shape and its type only later, such as the weight of a new `LazyLinear`."""
    return hasattr(type(tensor), "cls_to_become")


def is_without_data(tensor: Any) -> bool:
    """Return whether a tensor has no data, or not yet."""
    return is_without_shape(tensor) or bool(tensor.is_meta)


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
        "backward() reaches a tensor that an earlier step has computed, and taskgraph cannot keep how: call backward() "
        "in the same step, with an inner loop over range if need be, and pass on only tensor.detach()"
    )


def reduce_loader(value: Any) -> tuple[Any, ...] | None:
    """Return how to make an iterator over a `DataLoader` again, which PyTorch refuses. None: it is something else."""
    cls = type(value)
    if cls.__name__ != "_SingleProcessDataLoaderIter" or cls.__module__ != "torch.utils.data.dataloader":
        return None
    return cls.__new__, (cls,), vars(value)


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
    return [_numbers(part.clone().cpu()) for part in parts]  # without `clone` the program could not resize the tensor


def _numbers(tensor: Any) -> NDArray[Any]:
    """Return a dense tensor as an array. NumPy does not know each type, such as bfloat16."""
    try:
        found: NDArray[Any] = tensor.numpy()
    except TypeError:
        found = tensor.reshape(-1).view(sys.modules["torch"].uint8).numpy()
    return found


def state_dict_of(value: Any) -> dict[str, object] | None:
    """Return what ``load_state_dict`` of a module or an optimizer takes. None: it is something else."""
    torch: Any = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.optim.Optimizer):
        return dict(torch.optim.Optimizer.state_dict(value))
    if torch is None or not isinstance(value, torch.nn.Module):
        return None
    found: dict[str, object] = {}
    for prefix, module in value.named_modules(remove_duplicate=False):  # `state_dict` would run the program's hooks
        buffers = {name: one for name, one in module._buffers.items() if name not in module._non_persistent_buffers_set}
        tensors = (one for one in (module._parameters | buffers).items() if one[1] is not None)
        found.update((f"{prefix}.{name}".removeprefix("."), one) for name, one in tensors)
    return found


def keep_versions(tensors: Iterable[Any]) -> Callable[[], None]:
    """Return a function that tells PyTorch that tensors are what they are now, when another task has changed them.

    Between the two halves of a step, ``backward()`` would otherwise refuse to use them.
    """
    torch: Any = sys.modules["torch"]
    versions = [torch.autograd.grad_mode._unsafe_preserve_version_counter(one) for one in tensors]

    def restore() -> None:
        for one in versions:
            one.__exit__(None, None, None)

    return restore


def set_gradient(tensor: Any, gradient: Any) -> None:
    """Assign the gradient of a tensor."""
    tensor.grad = gradient


class Storages:
    """The memory of the tensors and arrays in a pickle. Without PyTorch it remembers nothing.

    Parameters
    ----------
    known
        The tensors and arrays that the restored function has too.
    """

    def __init__(self, known: Iterable[Any] = ()) -> None:
        self._torch: Any = sys.modules.get("torch")
        self._whole: dict[int, Any] = {}
        self._own: dict[int, Any] = {}
        for one in known if self._torch else ():
            if isinstance(one, np.ndarray):
                self._whole.setdefault(address_of(one), one)
            elif _is_plain(one):
                self._whole[one.untyped_storage().data_ptr()] = one

    def is_shared(self, array: NDArray[Any]) -> bool:
        """Return whether an array shares the memory of a tensor. Remember the array if it does not."""
        if not self._torch or not array.size or base_of(array) is not None:
            return False
        if array.dtype.kind not in "biufc" or not array.flags.writeable or min(array.strides, default=0) < 0:
            return False  # it can be no tensor
        if type(array.base) is self._torch.Tensor:
            return True
        return self._whole.setdefault(address_of(array), array) is not array

    def reduce(self, value: Any) -> tuple[Any, ...] | None:
        """Return how to make a tensor or an array again. None: its own way is right, or it is something else."""
        if not self._torch:
            return None
        if type(value) is np.ndarray and self.is_shared(value):
            base: Any = value.base
            is_own = type(base) is self._torch.Tensor and base.shape == value.shape
            return _array, (base if is_own else self._torch.from_numpy(value),)
        if type(value) is not self._torch.Tensor or not _is_plain(value) or value.grad_fn is not None:
            return None
        if id(value) in self._own:
            data = np.empty(len(value), np.uint8)  # after `value.numpy()` the program could no longer resize the memory
            self._torch.from_numpy(data).copy_(value)
            return _memory, (data,)
        storage = value.untyped_storage()
        if storage.nbytes() == 0:
            return None
        whole = self._whole.get(storage.data_ptr())
        if whole is None:
            whole = self._torch.empty(0, dtype=self._torch.uint8).set_(storage)
            self._whole[storage.data_ptr()] = self._own[id(whole)] = whole
        form = value.dtype, value.storage_offset(), tuple(value.shape), value.stride(), value.requires_grad
        made = _tensor, (whole, *form)
        return made if value.grad is None else (*made, value.grad, None, None, set_gradient)


def _is_plain(tensor: Any) -> bool:
    if is_without_data(tensor):
        return False
    is_dense = str(tensor.layout) == "torch.strided" and tensor.device.type == "cpu"
    return is_dense and not (tensor.is_quantized or tensor.is_conj() or tensor.is_neg())


def _memory(data: NDArray[Any]) -> Any:
    import torch

    return torch.tensor(data)  # PyTorch could not resize the memory of NumPy


def _array(tensor: Any) -> Any:
    return tensor.numpy()


def _tensor(whole: Any, dtype: Any, offset: int, shape: Any, strides: Any, requires_grad: bool) -> Any:
    import torch

    storage = (torch.from_numpy(whole) if isinstance(whole, np.ndarray) else whole).untyped_storage()
    return torch.empty(0, dtype=dtype).set_(storage, offset, shape, strides).requires_grad_(requires_grad)


class _Tensor(Kind):
    """A tensor of PyTorch: its data, its gradient, and `requires_grad`."""

    levels = 1
    has_attributes = False

    def parts(self, value: Any) -> Parts:
        return [(".grad", value.grad)] if value.is_leaf else ()

    def content(self, value: Any) -> Any:
        if is_without_data(value):
            return None
        data = value.detach().clone()
        return (data, value.requires_grad, value.grad) if value.is_leaf else (data, None, None)

    def memory(self, value: Any) -> Memory | None:
        if not _is_plain(value):
            return None
        storage, size, element = value.untyped_storage(), value.element_size(), str(value.dtype).removeprefix("torch.")
        dtype = np.dtype(element if element in np.sctypeDict else f"u{size}")
        if not value.numel():
            return Memory(np.empty(tuple(value.shape), dtype), "tensor", element)
        # After `value.numpy()` the program could no longer resize the memory.
        whole = np.frombuffer((ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr()), np.uint8)
        strides = [size * stride for stride in value.stride()]
        array = np.ndarray(tuple(value.shape), dtype, whole, size * value.storage_offset(), strides)
        return Memory(array, "tensor", element, whole)

    def fill(self, value: Any, content: Any) -> None:
        data, requires_grad, gradient = content
        if is_without_shape(value):
            value.__class__ = value.cls_to_become
        if value.shape == data.shape and not value.is_sparse:
            value.data.copy_(data)
        else:
            value.data = data
        if requires_grad is None:
            let_seem_computed(value)
        elif value.is_leaf:
            value.requires_grad_(requires_grad)
            value.grad = gradient


TENSOR = _Tensor()
