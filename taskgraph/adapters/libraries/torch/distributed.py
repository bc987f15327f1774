"""`DistributedDataParallel`, FSDP2 and `DTensor`. Each rank saves its own shards, and no boundary communicates."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

from taskgraph.adapters import Kind, Parts, Reduced, attributes_of, named, set_attributes, words
from taskgraph.adapters.arrays import Shard, ranges_of
from taskgraph.adapters.libraries.torch.tensors import TensorKind, state_of_module, torch
from taskgraph.state.saving.register import scratch


class Replicated(Kind):
    """`DistributedDataParallel`. All but its module and one flag is made again."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        """Return the module."""
        return [(".module", value.module)]

    def content(self, value: Any) -> Any:
        """Return whether the next forward pass broadcasts the buffers. After `no_sync` or `no_grad` it does not."""
        return value.require_forward_param_sync

    def fill(self, value: Any, content: Any) -> None:
        """Set that flag. Older checkpoints have None."""
        value.require_forward_param_sync = content is not False

    @staticmethod
    def named_state(value: Any) -> dict[str, object]:
        """Return the state of the module."""
        return state_of_module(value.module)


def layout_of_replicated(model: Any) -> Iterator[tuple[object, Any]]:
    """Yield what another number of ranks gets of a model under `DistributedDataParallel`."""
    yield model, "same"
    for parameter in model.module.parameters():  # after `no_sync` each rank has gradients of its own
        yield (parameter, "grad"), "mean"
    for name, buffer in model.module.named_buffers() if getattr(model, "broadcast_buffers", True) else ():
        if name not in model.parameters_to_ignore:
            yield buffer, "rank 0"


def shared_by_replicated(model: Any, objects: Iterable[Any]) -> Iterator[object]:
    """Yield what `DistributedDataParallel` keeps the same on all ranks: parameters, gradients, and their optimizers.

    Buffers are left out, since those of batch normalization differ between two steps.
    """
    named = model.module.named_parameters()
    parameters = {id(one): one for name, one in named if name not in model.parameters_to_ignore}
    for parameter in parameters.values():
        yield from (parameter, parameter.grad)
    optimizers = [one for one in objects if issubclass(type(one), torch.optim.Optimizer)]
    # A ZeroRedundancyOptimizer gives each rank an optimizer for a share of the parameters.
    sharded = {id(vars(one).get("optim")) for one in optimizers if "_partition_parameters_cache" in vars(one)}
    for optimizer in (one for one in optimizers if id(one) not in sharded):
        if all(id(one) in parameters for group in vars(optimizer).get("param_groups", ()) for one in group["params"]):
            yield optimizer
        for parameter, state in vars(optimizer).get("state", {}).items():
            if id(parameter) in parameters and isinstance(state, dict):
                yield from state.values()


class FullySharded(Kind):
    """A module that `fully_shard` has changed. What FSDP knows of it is made again."""

    levels = 1

    def parts(self, value: Any) -> Parts:
        """Return the attributes, and FSDP's groups of parameters: hooks that the first step registers refer to them."""
        for table in (getattr(one, name) for one in value.modules() for name in _HOOKS_OF_FSDP):
            scratch(table)
        groups = {f"parameters of FSDP {at}": one for at, one in enumerate(_groups_of(value))}
        return named(self.content(value) | groups)

    def content(self, value: Any) -> Any:
        """Return the attributes, without those of FSDP, whose names are different in each process."""
        value.reshard()  # after a forward pass without a backward one it has whole copies in place of its parameters
        return {name: one for name, one in attributes_of(value).items() if not name.startswith(_OF_FSDP)}

    def fill(self, value: Any, content: Any) -> None:
        """Assign the attributes."""
        now = attributes_of(value)
        set_attributes(value, now, content | {name: one for name, one in now.items() if name.startswith(_OF_FSDP)})

    @staticmethod
    def refuse(value: Any) -> str | None:
        """Return why a module cannot be saved now, or None."""
        return _ACCUMULATES.format(step=words().step) if any(map(_has_hidden_gradients, _groups_of(value))) else None


_HOOKS_OF_FSDP = "_state_dict_pre_hooks", "_load_state_dict_pre_hooks"
"""The first use of a model fills these, with numbers that are different in each process."""
_OF_FSDP = "__composable_api_state_key"
_ACCUMULATES = (
    "a module whose gradients FSDP has not reduced yet, after set_requires_gradient_sync(False): accumulate them "
    "within one {step}, in an inner loop over range"
)


def _groups_of(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    return [one for one in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group] if one is not None]


def _has_hidden_gradients(group: Any) -> bool:
    whole = [getattr(one, "_unsharded_param", None) for one in group.fsdp_params]
    places = [(one, "unsharded_accumulated_grad") for one in group.fsdp_params] + [(group, "_partial_reduce_output")]
    if any(getattr(one, name, None) is not None for one, name in (*places, *((one, "grad") for one in whole))):
        return True
    # A version without these private names may keep the sums anywhere, as long as it is told not to reduce them.
    reduces = getattr(group, "reduce_grads", True) and getattr(group, "all_reduce_grads", True)
    return not reduces and not all(hasattr(one, name) for one, name in places)


class DistributedTensor(TensorKind):
    """A `DTensor`: the tensor of this rank, and its place in the whole."""

    def parts(self, value: Any) -> Parts:
        """Return the local tensor, the mesh and the gradient."""
        return [("._local_tensor", value._local_tensor), (".device_mesh", value.device_mesh), *super().parts(value)]

    def content(self, value: Any) -> Any:
        """Return the local tensor, which FSDP may replace by one with padding."""
        return (value._local_tensor, value.requires_grad, value.grad) if value.is_leaf else (value._local_tensor,)

    borrow = content

    def fill(self, value: Any, content: Any) -> None:
        """Assign the local tensor and the gradient."""
        value._local_tensor, *of_leaf = content
        if of_leaf and value.is_leaf:
            value.requires_grad, value.grad = of_leaf

    def detached(self, content: Any) -> None:
        """Return None: the local tensor has the numbers."""

    def numbers(self, value: Any) -> None:
        """Return None, for the same reason."""

    def shard(self, value: Any) -> Shard | None:
        """Return the place of the local tensor. One that is a term of a sum has none."""
        mesh = value.device_mesh
        if mesh.get_coordinate() is None or any(one.is_partial() for one in value.placements):
            return None
        indices, ranks = _place(tuple(value.shape), tuple(value.placements), mesh)
        return Shard(value._local_tensor, tuple(value.shape), indices, ranks)


@lru_cache(4096)
def _place(shape: tuple[int, ...], placements: tuple[Any, ...], mesh: Any) -> tuple[Any, Any]:
    """Return the indices that this rank has in each dimension, and the ranks that have the whole together."""
    indices = [torch.arange(length, device="cpu") for length in shape]
    along: list[int | slice] = list(mesh.get_coordinate())
    for axis, (placement, own) in enumerate(zip(placements, mesh.get_coordinate(), strict=True)):
        if not placement.is_replicate():  # PyTorch itself splits the indices, also for strided shards
            lengths = [-1 if dimension == placement.dim % len(shape) else 1 for dimension in range(len(shape))]
            pieces, _ = placement._split_tensor(
                indices[placement.dim].view(lengths), mesh.size(axis), with_padding=False
            )
            indices[placement.dim], along[axis] = pieces[own].reshape(-1), slice(None)
    return [ranges_of(one.tolist()) for one in indices], ranges_of(mesh.mesh[tuple(along)].reshape(-1).tolist())


def reduce_distributed(tensor: Any) -> Reduced | None:
    """Return how to make a `DTensor` again. PyTorch's own pickle has hashes that only this process understands."""
    if not tensor.is_leaf:
        return None
    names, context = tensor.__tensor_flatten__()
    inner = {name: getattr(tensor, name) for name in names}
    return _distributed, (inner, context, tensor.shape, tensor.stride(), dict(vars(tensor)), tensor.grad)


def _distributed(inner: Any, context: Any, shape: Any, strides: Any, attributes: Any, gradient: Any) -> Any:
    tensor = sys.modules["torch.distributed.tensor"].DTensor.__tensor_unflatten__(inner, context, shape, strides)
    vars(tensor).update(attributes)
    tensor.grad = gradient
    return tensor
