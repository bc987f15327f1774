"""PyTorch: tensors, modules, optimizers, loaders, shards, devices and random numbers.

Tested with 2.13.
"""

from __future__ import annotations

from typing import Any

from taskgraph.loop.adapters.torch import accelerators, cursor, workers
from taskgraph.loop.adapters.torch.distributed import DistributedTensor, FullySharded, Replicated, reduce_distributed
from taskgraph.loop.adapters.torch.tensors import (
    Storages,
    TensorKind,
    arrays_of,
    digest_of,
    size_of,
    state_of_module,
    torch,
)
from taskgraph.loop.state import patches
from taskgraph.loop.state.adapter import Adapter, adapt, adapt_for_steps, libraries
from taskgraph.loop.state.kinds import HANDLE
from taskgraph.loop.state.random_state import StatefulGenerator
from taskgraph.loop.state.whole import reduce_by_attributes

_MOMENTS = dict.fromkeys(("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Adadelta"), 2) | {"RMSprop": 1}
"""How many tensors an optimizer keeps for each parameter, apart from those that its options ask for."""


class _Generator(StatefulGenerator):
    def hidden(self, value: Any) -> object:
        return value.get_state().numpy()


def _growth(optimizer: Any) -> int:
    """Return the size of the moments that an optimizer has yet to make."""
    own = _MOMENTS.get(type(optimizer).__name__, 0) if type(optimizer).__module__.startswith("torch.") else 0
    return sum(
        size_of(getattr(one, "_local_tensor", one))
        * (own + sum(bool(group.get(option)) for option in ("amsgrad", "momentum", "centered")))
        for group in vars(optimizer).get("param_groups", ())
        for one in group["params"]
        if one.requires_grad and one not in optimizer.state
    )


_TENSOR = Adapter(TensorKind(), digest=digest_of, size=size_of)
_WITH_WORKERS = (
    "an iterator with the worker processes of a DataLoader, which a restart would not find again: leave out "
    "persistent_workers=True, and get all its batches in one step, or use num_workers=0"
)

adapt(lambda cls: cls is torch.Tensor, _TENSOR._replace(arrays=arrays_of))
adapt("torch.Tensor", _TENSOR)
adapt("torch.Generator", Adapter(_Generator()))
adapt("torch.utils.hooks.RemovableHandle", Adapter(is_constant=True))  # a checkpoint may have a wrong table
adapt("torch.nn.Module", Adapter(named_state=state_of_module, by_attributes=True))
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
    Adapter(Replicated(), named_state=Replicated.named_state),
)
adapt_for_steps(
    "torch.distributed.fsdp.FSDPModule",
    Adapter(FullySharded(), refuse=FullySharded.refuse, named_state=state_of_module),
)
adapt_for_steps(
    "torch.distributed.tensor.DTensor",  # its local tensor has a checksum and a size of its own
    Adapter(DistributedTensor(), reduce=reduce_distributed, digest=lambda _: 0, size=lambda _: 0),
)
adapt_for_steps("torch.distributed.device_mesh.DeviceMesh", HANDLE)
adapt_for_steps("torch.distributed._composable_state._State", HANDLE)
adapt_for_steps("torch.distributed.fsdp._fully_shard._fsdp_param_group.FSDPParamGroup", HANDLE)
adapt_for_steps(lambda cls: cls is workers.Batches, Adapter(workers.BatchesKind(), reduce=workers.reduce_batches))
adapt_for_steps("torch.Stream", HANDLE)
adapt_for_steps("torch.Event", HANDLE)
adapt_for_steps(
    lambda cls: cls.__module__ in ("torch._C._distributed_c10d", "torch.distributed.distributed_c10d"), HANDLE
)

libraries.generators["torch"] = accelerators.DefaultGenerators()
patches.add(patches.When.IMPORT, "torch.utils.data.DataLoader._get_iterator", workers.with_batches)
patches.apply(patches.When.IMPORT, {})

libraries.cursors.append(cursor.cursor_for)
libraries.faults.append(accelerators.fault_in)
libraries.uses_devices.append(accelerators.uses_devices)
libraries.shared_memory.append(Storages)
libraries.in_place.add("torch")
