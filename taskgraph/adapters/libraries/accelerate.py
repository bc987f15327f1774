"""Accelerate: each of its loaders has the method `state_dict`, which fails unless the loader is one of torchdata.

Tested with 1.16.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import declare, declare_layout, imported
from taskgraph.adapters.loaders import Batching, register_batching


def _lacks_position(loader: Any) -> str | None:
    return None if loader.use_stateful_dataloader else "it has a state_dict only with use_stateful_dataloader=True"


def _batching(loader: Any) -> Batching | None:
    """Return how a loader deals its samples. Accelerate cuts one sequence of batches, whatever their size."""
    if not (type(loader).__module__.startswith("accelerate.") and hasattr(loader, "base_dataloader")):
        return None
    batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)
    # Another batch sampler may have a `sampler` too, and still change its order, as one does that groups by length.
    if getattr(type(batches), "__iter__", None) is not imported("torch.utils.data.BatchSampler").__iter__:
        return Batching()
    sampler: Any = batches.sampler
    name = type(sampler).__name__
    if name == "SeedableRandomSampler":
        order = f"seed {sampler.initial_seed} of accelerate"
    elif name == "RandomSampler":  # several processes share a generator, and one alone has none
        order = "a shared generator" if sampler.generator is not None else "the generator of the process"
    elif name == "SequentialSampler":
        order = ""
    else:
        return Batching()
    return Batching(loader.total_batch_size, len(loader), len(loader.dataset), order)


declare("accelerate.data_loader.DataLoaderAdapter", lacks_position=_lacks_position)
declare_layout("accelerate.data_loader.DataLoaderAdapter", lambda loader: [(loader, "same")])
declare_layout("accelerate.accelerator.Accelerator", lambda accelerator: [(accelerator, "same")])
register_batching(_batching)
