"""PyTorch: tensors with their gradients and hooks, modules, optimizers, loaders, random numbers and options.

Tensors and arrays of NumPy that share their memory still do so afterwards. ``backward()`` never reaches a tensor that
an earlier step has computed, so only the hooks of leaves count.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loop.state.adapter import Accessors, Adapter, adapt, adapt_for_steps, libraries, option
from taskgraph.loop.state.digest import checksum
from taskgraph.loop.state.kind import Hooks, Kind, Memory, Parts, Reduced
from taskgraph.loop.state.kinds import HANDLE
from taskgraph.loop.state.packed import LARGE, ArrayContent
from taskgraph.loop.state.random_state import StatefulGenerator
from taskgraph.loop.state.views import address_of, base_of
from taskgraph.loop.state.whole import reduce_by_attributes

torch: Any = import_module("torch")

_TABLES = "_backward_hooks", "_post_accumulate_grad_hooks"
"""The attributes of a tensor that `register_hook` and `register_post_accumulate_grad_hook` fill."""

_MOMENTS = dict.fromkeys(("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Adadelta"), 2) | {"RMSprop": 1}
"""How many tensors an optimizer keeps for each parameter, apart from those that its options ask for."""

_LONGEST_SEED = 1 << 32
"""A longer seed is one that PyTorch has drawn itself. It draws a shorter one in one of some billion processes."""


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
        found = tensor.reshape(-1).view(torch.uint8).numpy()
    return found


def _state_of_module(value: Any) -> dict[str, object]:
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
        for one in known:
            if isinstance(one, np.ndarray):
                self._whole.setdefault(address_of(one), one)
            elif _is_plain(one):
                self._whole[one.untyped_storage().data_ptr()] = one

    def is_shared(self, array: NDArray[Any]) -> bool:
        """Return whether an array shares the memory of a tensor. Remember the array if it does not."""
        if not array.size or base_of(array) is not None:
            return False
        if array.dtype.kind not in "biufc" or not array.flags.writeable or min(array.strides, default=0) < 0:
            return False  # it can be no tensor
        if type(array.base) is torch.Tensor:
            return True
        return self._whole.setdefault(address_of(array), array) is not array

    def reduce(self, value: Any, is_state: bool) -> Reduced | None:
        """Return how to make a tensor or an array again. A result or a message needs no hooks."""
        if not isinstance(value, torch.Tensor):
            return self._reduce(value)
        if id(value) in self._own:
            data = _bytes_of(value.untyped_storage())
            return _memory, (ArrayContent(data) if is_state and data.nbytes >= LARGE else data.copy(),)
        if is_state and hooks_of(value):
            return with_hooks(self._reduce(value) or value.__reduce_ex__(5), value)
        return self._reduce(value) or reduce_tensor(value)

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
        if whole is None:
            whole = torch.empty(0, dtype=torch.uint8).set_(storage)
            self._whole[storage.data_ptr()] = self._own[id(whole)] = whole
        form = value.dtype, value.storage_offset(), tuple(value.shape), value.stride(), value.requires_grad
        made = _tensor, (whole, *form)
        return made if value.grad is None else (*made, value.grad, None, None, set_gradient)


def _is_plain(tensor: Any) -> bool:
    if is_without_data(tensor):
        return False
    is_dense = str(tensor.layout) == "torch.strided" and tensor.device.type == "cpu"
    return is_dense and not (tensor.is_quantized or tensor.is_conj() or tensor.is_neg())


class _Bytes:
    """Shows NumPy the memory of a storage. After ``tensor.numpy()`` the program could no longer resize that."""

    def __init__(self, storage: Any) -> None:
        self._storage = storage
        self.__array_interface__ = {"data": (storage.data_ptr(), False), "shape": (storage.nbytes(),), "typestr": "|u1"}


def _bytes_of(storage: Any) -> NDArray[np.uint8]:
    """Return the memory of a storage. It is valid until the program goes on."""
    return np.asarray(_Bytes(storage))


class _Borrowed:
    """Stands for the data of a tensor that fills its storage. It is read as a view of the snapshot."""

    def __init__(self, tensor: Any) -> None:
        self._tensor = tensor

    def __reduce__(self) -> Reduced:
        own = self._tensor
        data = ArrayContent(_bytes_of(own.untyped_storage()))
        return _tensor, (data, own.dtype, own.storage_offset(), tuple(own.shape), own.stride(), False)


def _memory(data: NDArray[Any]) -> Any:
    return torch.tensor(data)  # PyTorch could not resize the memory of NumPy


def _array(tensor: Any) -> Any:
    return tensor.numpy()


def _tensor(whole: Any, dtype: Any, offset: int, shape: Any, strides: Any, requires_grad: bool) -> Any:
    storage = (torch.from_numpy(whole) if isinstance(whole, np.ndarray) else whole).untyped_storage()
    return torch.empty(0, dtype=dtype).set_(storage, offset, shape, strides).requires_grad_(requires_grad)


class _Tensor(Kind):
    """A tensor of PyTorch: its data, its gradient, and `requires_grad`."""

    levels = 1
    has_attributes = False
    is_tensor = True

    def parts(self, value: Any) -> Parts:
        return [(".grad", value.grad)] if value.is_leaf else ()

    def content(self, value: Any) -> Any:
        if is_without_data(value):
            return None
        data = value.detach().clone()
        return (data, value.requires_grad, value.grad) if value.is_leaf else (data, None, None)

    def borrow(self, value: Any) -> Any:
        is_usual = type(value) in (torch.Tensor, torch.nn.Parameter) and _is_plain(value) and value.is_leaf
        if is_usual and LARGE <= value.nbytes == value.untyped_storage().nbytes():
            return _Borrowed(value), value.requires_grad, value.grad
        return self.content(value)

    def memory(self, value: Any) -> Memory | None:
        if not _is_plain(value):
            return None
        storage, size, element = value.untyped_storage(), value.element_size(), str(value.dtype).removeprefix("torch.")
        is_known = getattr(np.sctypeDict.get(element), "__module__", "") == "numpy"  # JAX adds its own bfloat16
        dtype = np.dtype(element if is_known else f"u{size}")
        if not value.numel():
            return Memory(np.empty(tuple(value.shape), dtype), "tensor", element)
        whole = _bytes_of(storage)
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
            value.data = data.clone()
        if requires_grad is None:
            let_seem_computed(value)
        elif value.is_leaf:
            value.requires_grad_(requires_grad)
            value.grad = gradient

    def hooks(self, value: Any) -> list[Hooks]:
        return hooks_of(value)

    def set_hooks(self, value: Any, hooks: Iterable[Hooks]) -> None:
        set_hooks(value, hooks)

    def set_aside(self, value: Any) -> Callable[[], None]:
        # When another task has changed the tensor between the halves of a step, `backward()` would refuse to use it.
        has_version = not is_without_shape(value) and not value.is_inference()
        version = torch.autograd.grad_mode._unsafe_preserve_version_counter(value) if has_version else nullcontext()
        hooks = hooks_of(value)

        def restore() -> None:
            version.__exit__(None, None, None)
            set_hooks(value, hooks)

        return restore


class _Generator(StatefulGenerator):
    def hidden(self, value: Any) -> object:
        return value.get_state().numpy()


class _DefaultType(Kind):
    """The type of new tensors, given the module."""

    levels = 1

    def content(self, value: Any) -> Any:
        return [value.get_default_dtype()]

    def fill(self, value: Any, content: Any) -> None:
        value.set_default_dtype(*content)


class _Random:
    """The default generators of CPU and GPU, and the id of the next hook, by which a restarted function finds it."""

    def objects(self) -> dict[str, object]:
        return {"torch.default_generator": torch.default_generator}

    def take(self) -> Any:
        of_device = [torch.cuda.get_rng_state().numpy().tobytes()] if torch.cuda.is_initialized() else []
        return torch.get_rng_state().numpy().tobytes(), torch.utils.hooks.RemovableHandle.next_id, *of_device

    def restore(self, state: Any) -> None:
        numbers, torch.utils.hooks.RemovableHandle.next_id, *of_device = state or (None, 0)
        for one in of_device:
            torch.cuda.set_rng_state(torch.frombuffer(bytearray(one), dtype=torch.uint8))
        if numbers is not None:
            torch.set_rng_state(torch.frombuffer(bytearray(numbers), dtype=torch.uint8))

    def is_seeded(self) -> bool:
        return bool(torch.initial_seed() < _LONGEST_SEED)

    def seeded(self, seed: int) -> Any:
        state = torch.Generator().manual_seed(seed).get_state()
        return state.numpy().tobytes(), torch.utils.hooks.RemovableHandle.next_id


class _Wrapper(Kind):
    """`DistributedDataParallel`. All but its module is made again."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".module", value.module)]


def _digest(tensor: Any) -> int:
    is_usual = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.dtype in (torch.float32, torch.float64)
    if is_usual and (memory := _Tensor().memory(tensor)) is not None:  # the same checksum, without a copy
        return checksum([checksum(memory.array)])
    return checksum([checksum(part) for part in arrays_of(tensor)])


def _size(tensor: Any) -> int:
    return 0 if is_without_shape(tensor) or tensor.layout != torch.strided else int(tensor.nbytes)


def _growth(optimizer: Any) -> int:
    """Return the size of the moments that an optimizer has yet to make."""
    own = _MOMENTS.get(type(optimizer).__name__, 0) if type(optimizer).__module__.startswith("torch.") else 0
    return sum(
        _size(one) * (own + sum(bool(group.get(option)) for option in ("amsgrad", "momentum", "centered")))
        for group in vars(optimizer).get("param_groups", ())
        for one in group["params"]
        if one.requires_grad and one not in optimizer.state
    )


def _determinism(module: Any, setter: Any) -> Accessors:
    return torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode


_TENSOR = Adapter(_Tensor(), digest=_digest, size=_size)
_WITH_WORKERS = (
    "an iterator with the worker processes of a DataLoader, which a restart would not find again: leave out "
    "persistent_workers=True, and get all its batches in one step, or use num_workers=0"
)

adapt(lambda cls: cls is torch.Tensor, _TENSOR._replace(arrays=arrays_of))
adapt("torch.Tensor", _TENSOR)
adapt("torch.Generator", Adapter(_Generator()))
adapt("torch.utils.hooks.RemovableHandle", Adapter(is_constant=True))  # a checkpoint may have a wrong table
adapt("torch.nn.Module", Adapter(named_state=_state_of_module, by_attributes=True))
adapt(
    "torch.optim.Optimizer",
    Adapter(
        reduce=lambda optimizer, _: reduce_by_attributes(optimizer),  # its own pickle leaves out its hooks
        named_state=lambda optimizer: dict(torch.optim.Optimizer.state_dict(optimizer)),
        growth=_growth,
        by_attributes=True,
    ),
)
adapt(
    "torch.utils.data.dataloader._SingleProcessDataLoaderIter",  # PyTorch refuses to pickle it
    Adapter(reduce=lambda batches, _: (type(batches).__new__, (type(batches),), vars(batches))),
)
adapt("torch.utils.data.dataloader._MultiProcessingDataLoaderIter", Adapter(refuse=lambda _: _WITH_WORKERS))

adapt_for_steps(
    "torch.nn.parallel.DistributedDataParallel",
    Adapter(_Wrapper(), named_state=lambda wrapper: _state_of_module(wrapper.module)),
)
adapt_for_steps(
    lambda cls: cls.__module__ in ("torch._C._distributed_c10d", "torch.distributed.distributed_c10d"), HANDLE
)

libraries.generators["torch"] = _Random()
libraries.shared_memory.append(Storages)
libraries.for_new_thread.append(lambda: partial(torch.set_grad_enabled, torch.is_grad_enabled()))
libraries.settings["torch"] = lambda module: ("the default type of torch", module, _DefaultType())
libraries.in_place.add("torch")
libraries.with_own_communicators.append(r"_distributed_c10d\.|Default process group has not|initializing torch.distrib")
libraries.setters["torch"] = re.compile("set(?!_default_(dtype|device|tensor)|_rng)|register_module")
libraries.kept_elsewhere |= {"torch.ops", "torch.classes"}
libraries.options |= {
    "torch.autograd.set_detect_anomaly": lambda _, setter: (torch.is_anomaly_enabled, setter),
    "torch.set_deterministic_debug_mode": _determinism,
    "torch.set_float32_matmul_precision": option("get_float32_matmul_precision"),
    "torch.set_flush_denormal": lambda _, setter: (lambda: not sys.float_info.min / 2, setter),
    "torch.set_grad_enabled": option("is_grad_enabled"),
    "torch.set_num_threads": option("get_num_threads"),
    "torch.use_deterministic_algorithms": _determinism,
}
