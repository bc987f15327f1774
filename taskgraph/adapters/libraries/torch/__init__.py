"""PyTorch: tensors, modules, optimizers, loaders, shards, devices and random numbers.

Tested with 2.16. Read `tensors.py` first.
"""

from __future__ import annotations

import re
from typing import Any

from taskgraph.adapters import (
    Kind,
    Numbers,
    declare,
    declare_layout,
    declare_package,
    reduce_by_attributes,
    register_generators,
    replace_function,
    when_steps_begin,
)
from taskgraph.adapters.arrays import register_arrays, register_devices
from taskgraph.adapters.libraries._schedules import layout_of_schedule
from taskgraph.adapters.libraries.torch import accelerators, cursor, saving, workers
from taskgraph.adapters.libraries.torch.distributed import (
    DistributedTensor,
    FullySharded,
    Replicated,
    layout_of_replicated,
    reduce_distributed,
    shared_by_replicated,
)
from taskgraph.adapters.libraries.torch.storages import reduce_device, reduce_pending
from taskgraph.adapters.libraries.torch.tensors import (
    Storages,
    TensorKind,
    arrays_of,
    digest_of,
    size_of,
    state_of_module,
    torch,
)
from taskgraph.adapters.loaders import register_batching, register_cursor, register_examples

_MOMENTS = dict.fromkeys(("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Adadelta"), 2) | {"RMSprop": 1}
"""How many tensors an optimizer keeps for each parameter, apart from those that its options ask for."""


class _Generator(Kind):
    levels = 2
    has_attributes = False
    has_hidden_state = is_generator = True

    def content(self, value: Any) -> Any:
        return value.get_state()

    def fill(self, value: Any, content: Any) -> None:
        value.set_state(content)

    def hidden(self, value: Any) -> object:
        return value.get_state().numpy()

    def seed(self, value: Any, seed: int) -> None:
        value.manual_seed(seed >> 65)


class _TracedGraph(Kind):
    """The graph of a module from ``torch.fx``. It is code, which the restarted program traces again."""

    is_fixed = True

    def content(self, value: Any) -> Any:
        return re.sub(r" at 0x\w+", "", str(value))

    def fill(self, value: Any, content: Any) -> None:
        if content != self.content(value):
            raise ValueError("it differs from the saved graph, and edits of a traced graph cannot be restored")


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


_TENSOR = TensorKind()

declare(lambda cls: cls is torch.Tensor, kind=_TENSOR, numbers=Numbers(digest_of, size_of, arrays_of))
declare("torch.Tensor", kind=_TENSOR, numbers=Numbers(digest_of, size_of))
declare("torch.device", reduce=reduce_device)
declare("torch.Generator", kind=_Generator())
declare("torch.fx.graph.Graph", kind=_TracedGraph())
declare("torch.utils.hooks.RemovableHandle", restored=False)  # a checkpoint may have a wrong table
declare("torch.nn.Module", state_dict=state_of_module, by_attributes=True)
declare(
    "torch.optim.Optimizer",
    reduce=reduce_by_attributes,  # its own pickle leaves out its hooks
    state_dict=lambda optimizer: dict(torch.optim.Optimizer.state_dict(optimizer)),
    growth=_growth,
    by_attributes=True,
)
declare(
    "torch.utils.data.dataloader._SingleProcessDataLoaderIter",  # PyTorch refuses to pickle it
    reduce=lambda batches: (type(batches).__new__, (type(batches),), vars(batches)),
)
declare(lambda cls: cls is workers.Batches, kind=workers.BatchesKind(), reduce=workers.reduce_batches)
declare("torch.utils.data.dataloader._MultiProcessingDataLoaderIter", refuse=workers.refuse)

declare(
    "torch.nn.parallel.DistributedDataParallel",
    kind=Replicated(),
    state_dict=Replicated.named_state,
    shared=shared_by_replicated,
    steps_only=True,
)
declare(
    "torch.distributed.fsdp.FSDPModule",
    kind=FullySharded(),
    refuse=FullySharded.refuse,
    state_dict=state_of_module,
    steps_only=True,
)
declare(
    "torch.distributed.tensor.DTensor",
    kind=DistributedTensor(),
    reduce=reduce_distributed,
    numbers=Numbers(lambda _: 0, lambda _: 0),  # its local tensor has a checksum and a size of its own
    steps_only=True,
)
declare("torch.distributed.device_mesh.DeviceMesh", handle=True)
declare("torch.distributed._composable_state._State", handle=True)
declare("torch.distributed.fsdp._fully_shard._fsdp_param.FSDPParam", handle=True)  # a closure of a hook has it
declare("torch.distributed.fsdp._fully_shard._fsdp_param_group.FSDPParamGroup", handle=True)
declare("torch.Stream", handle=True)
declare("torch.Event", handle=True)
declare(lambda cls: cls.__module__ in ("torch._C._distributed_c10d", "torch.distributed.distributed_c10d"), handle=True)

declare_layout("torch.nn.parallel.DistributedDataParallel", layout_of_replicated)
declare_layout("torch.distributed.fsdp.FSDPModule", lambda model: [(model, "same")])
declare_layout("torch.optim.Optimizer", lambda optimizer: [(optimizer, "same")])
declare_layout("torch.optim.lr_scheduler.LRScheduler", layout_of_schedule)
declare_layout("torch.amp.GradScaler", lambda scaler: [(scaler, "same")])
declare_layout("torch.utils.data.DistributedSampler", lambda sampler: [((sampler, "epoch"), "same")])

declare_package("torch", restores_in_place=True)
for _package in "torch._dynamo", "torch._inductor", "torch._functorch":
    declare_package(_package, compiles=True)
register_generators("torch", accelerators.DefaultGenerators())
register_arrays(shared_memory=Storages, uses_devices=accelerators.uses_devices, fault=accelerators.fault_in)
register_devices("torch", accelerators.select_device, {torch.Tensor: reduce_pending, torch.device: reduce_device})
register_cursor(cursor.cursor_for)
register_batching(cursor.batching_of)
register_examples(cursor.examples_of)
when_steps_begin(saving.announce_saves)
replace_function("torch.utils.data.DataLoader._get_iterator", workers.with_batches)
