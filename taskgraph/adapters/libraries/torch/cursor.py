"""The place of a loop in a `DataLoader`, also within `enumerate` or `zip`: its iterators are saved, not its batches."""

from __future__ import annotations

import types
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from taskgraph.adapters import Kind, Parts, is_of_program
from taskgraph.adapters.libraries.torch.tensors import size_of, torch
from taskgraph.adapters.libraries.torch.workers import Batches, checksum_of_batch, say_reloading
from taskgraph.adapters.loaders import Batching, SourceParts, innermost

_MOST_BYTES = 16 << 20
_DataLoader: Any = torch.utils.data.DataLoader
_InProcess: Any = torch.utils.data.dataloader._SingleProcessDataLoaderIter


class _InProcessKind(Kind):
    """An iterator without workers that exists when the loop begins."""

    has_hidden_state = True

    def parts(self, value: Any) -> Parts:
        return [(f".{name}", getattr(value, name)) for name in ("_dataset", "_index_sampler", "_collate_fn")]

    def content(self, value: Any) -> Any:
        return value._sampler_iter, value._num_yielded

    def fill(self, value: Any, content: Any) -> None:
        value._sampler_iter, value._num_yielded = content


class LoaderCursor:
    """The `Cursor` of a loop over loaders. If these change what it does not save, the loop loads its batches again."""

    def __init__(self, source: Iterable[Any]) -> None:
        self._parts = SourceParts(source, {_InProcess: _InProcessKind()})
        self._signatures = self._parts.signatures(_checksum_if_short)
        self._why = next(filter(None, map(_why_reloaded, innermost(source))), None)

    def place(self, items: Iterator[Any]) -> bytes:
        """Return the pickle of the iterator, or why there is none."""
        now = self._parts.signatures(_checksum_if_short)
        changed = [path for path in now if now[path] != self._signatures[path]]
        if why := self._why or (changed and f"its {changed[0].rpartition('.')[2]} changes during loading"):
            return why.encode()
        try:
            return self._parts.dump(items)
        except Exception as error:
            return f"its sampler cannot be saved: {error}".encode()

    def resume(self, step: int, place: bytes) -> Iterator[Any] | None:
        """Return the iterator at its place. None: it was not saved."""
        if place.startswith(b"\x80"):  # as each pickle does
            try:
                return self._parts.load(place)
            except ValueError:  # a sampler is a generator, whose frame fits only its own bytecode
                place = b"its sampler was saved with another version of Python or PyTorch, or with other code"
        say_reloading(step, place.decode())
        return None


def _checksum_if_short(value: object) -> int | None:
    if isinstance(value, torch.Tensor):
        is_short = value.is_cpu and size_of(value) <= _MOST_BYTES
    else:
        is_short = type(value) is np.ndarray and value.nbytes <= _MOST_BYTES
    return checksum_of_batch(value) if is_short else None


def _why_reloaded(one: Any) -> str | None:
    """Return why the place in a loader or an iterator cannot be saved. Workers see to an iterable data set."""
    if isinstance(one, Batches):
        return None
    has_workers = isinstance(one, _DataLoader) and one.num_workers
    dataset = one.dataset if isinstance(one, _DataLoader) else one._dataset
    return (
        "its data set is iterable"
        if isinstance(dataset, torch.utils.data.IterableDataset) and not has_workers
        else None
    )


def _is_ordinary(one: Any) -> bool:
    if isinstance(one, _DataLoader):
        methods: list[types.FunctionType] = [type(one).__iter__, one._get_iterator.__func__]
        return methods[1] is _DataLoader._get_iterator and not is_of_program(methods[0].__module__)
    return type(one) in (Batches, _InProcess)


def batching_of(one: Any) -> Batching | None:
    """Return how a loader, or its iterator, deals its samples to the ranks. None: it is something else."""
    data = torch.utils.data
    if not isinstance(one, _DataLoader | data.dataloader._BaseDataLoaderIter) or hasattr(one, "base_dataloader"):
        return None
    batches = (one.loader if isinstance(one, Batches) else one)._index_sampler
    is_batched = getattr(type(batches), "__iter__", None) is data.BatchSampler.__iter__
    sampler = batches.sampler if is_batched else batches
    if getattr(type(sampler), "__iter__", None) is not data.DistributedSampler.__iter__:
        return Batching()
    samples = (batches.batch_size if is_batched else 1) * sampler.num_replicas
    return Batching(samples, len(batches), len(sampler.dataset), f"seed {sampler.seed}" if sampler.shuffle else "")


def examples_of(sampler: Any) -> Iterator[Iterator[Any]]:
    """Yield the generators of small samplers that are like one of PyTorch's, before their first item and after each."""
    data, function = torch.utils.data, getattr(type(sampler), "__iter__", None)
    generator = None if getattr(sampler, "generator", None) is None else torch.Generator()
    if function is data.BatchSampler.__iter__:
        like = [data.BatchSampler(range(2), 1, sampler.drop_last)]
    elif function is data.RandomSampler.__iter__:  # it draws whole rounds, and then the rest
        like = [data.RandomSampler(range(2), sampler.replacement, count, generator) for count in (33, 1)]
    elif function is data.SubsetRandomSampler.__iter__:
        like = [data.SubsetRandomSampler([0], generator)]
    else:
        like = [data.WeightedRandomSampler([1], 1, generator=generator)]
        like = like if function is data.WeightedRandomSampler.__iter__ else []
    for items in map(iter, like):
        yield items
        while _advance(items):
            yield items


def _advance(items: Iterator[Any]) -> bool:
    with torch.random.fork_rng(devices=[]):
        return next(items, None) is not None


def cursor_for(source: Iterable[Any]) -> LoaderCursor | None:
    """Return a cursor if a source consists of nothing but PyTorch's loaders."""
    inner = list(innermost(source))
    return LoaderCursor(source) if inner and all(map(_is_ordinary, inner)) else None
