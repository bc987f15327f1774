"""Accelerate: each of its loaders has the method `state_dict`, which fails unless the loader is one of torchdata.

Tested with 1.16.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from taskgraph.adapters import declare, declare_layout, imported
from taskgraph.adapters.libraries._schedules import stepped_once_per_rank
from taskgraph.adapters.loaders import Batching, register_batching


def _lacks_position(loader: Any) -> str | None:
    return None if loader.use_stateful_dataloader else "it has a state_dict only with use_stateful_dataloader=True"


def _batching(loader: Any) -> Batching | None:
    """Return how a loader deals its samples. Accelerate cuts one sequence of batches, whatever their size."""
    if not (type(loader).__module__.startswith("accelerate.") and hasattr(loader, "base_dataloader")):
        return None
    batches = loader.batch_sampler
    while type(batches).__module__.startswith("accelerate.") and getattr(batches, "batch_sampler", None) is not None:
        batches = batches.batch_sampler  # only accelerate's own wrappers are known to keep the order
    # Another batch sampler may have a `sampler` too, and still change its order, as one does that groups by length.
    if getattr(type(batches), "__iter__", None) is not imported("torch.utils.data.BatchSampler").__iter__:
        return Batching()
    sampler: Any = batches.sampler
    name = type(sampler).__name__ if type(sampler).__module__.startswith(("torch.", "accelerate.")) else ""
    if name == "SeedableRandomSampler":
        order = f"seed {sampler.initial_seed} of accelerate"
    elif name == "RandomSampler":  # several processes share a generator, and one alone has none
        order = "a shared generator" if sampler.generator is not None else "the generator of the process"
    elif name == "SequentialSampler":
        order = ""
    else:
        return Batching()
    return Batching(loader.total_batch_size, len(loader), len(loader.dataset), order)


def _layout_of_schedule(prepared: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the adjustment of a prepared scheduler. By default, it steps the inner one once for each process."""
    schedule, of_torch = prepared.scheduler, imported("torch.optim.lr_scheduler")
    counts_steps = isinstance(schedule, of_torch.LRScheduler) and not isinstance(schedule, of_torch.ReduceLROnPlateau)
    is_stepped = type(prepared).__name__ != "DeepSpeedSchedulerWrapper"  # DeepSpeed's engine steps that one itself
    if counts_steps and is_stepped and prepared.step_with_optimizer and not prepared.split_batches:
        yield prepared, stepped_once_per_rank(schedule)


declare_layout("accelerate.scheduler.AcceleratedScheduler", _layout_of_schedule)
declare("accelerate.data_loader.DataLoaderAdapter", lacks_position=_lacks_position)
declare_layout("accelerate.data_loader.DataLoaderAdapter", lambda loader: [(loader, "same")])
declare_layout("accelerate.accelerator.Accelerator", lambda accelerator: [(accelerator, "same")])
register_batching(_batching)
