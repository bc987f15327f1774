"""The place of a loop in a `DataLoader`, also within `enumerate` or `zip`: its iterators are saved, not its batches."""

from __future__ import annotations

import io
import types
from collections.abc import Iterable, Iterator
from typing import Any

from taskgraph.loop.adapters.torch.loader_parts import (
    Found,
    hidden_states,
    parts_within,
    plain_attributes,
    set_hidden_states,
    signatures,
)
from taskgraph.loop.adapters.torch.tensors import torch
from taskgraph.loop.adapters.torch.workers import Batches, say_reloading
from taskgraph.loop.state.attributes import attributes_of, set_attributes
from taskgraph.loop.state.iterators import ITERATOR, is_of_python
from taskgraph.loop.state.kind import Kind, Parts
from taskgraph.loop.state.origin import is_of_program
from taskgraph.loop.state.pickling import NO_TASK, StatePickler, StateUnpickler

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
    """The `Cursor` of a loop over loaders.

    The code before the loop makes the loaders again. Of their objects the cursor saves generators of random numbers,
    and attributes that are numbers or strings. If anything else has changed, the loop has to load its batches again.
    """

    def __init__(self, source: Iterable[Any]) -> None:
        self._found: Found = parts_within(source, {_InProcess: _InProcessKind()})
        self._paths = {id(one): path for path, (one, _) in self._found.items()}
        self._signatures = signatures(self._found)
        self._why = next(filter(None, map(_why_reloaded, _innermost(source))), None)

    def place(self, items: Iterator[Any]) -> bytes:
        """Return the pickle of the iterator, or why there is none."""
        now = signatures(self._found)
        changed = [path for path in now if now[path] != self._signatures[path]]
        if why := self._why or (changed and f"it changes its {changed[0].rpartition('.')[2]} as it loads them"):
            return why.encode()
        stream = io.BytesIO()
        try:
            state = items, hidden_states(self._found), plain_attributes(self._found)
            StatePickler(stream, self._paths, NO_TASK, None).dump(state)
        except Exception as error:
            return f"its sampler cannot be saved: {error}".encode()
        return stream.getvalue()

    def resume(self, step: int, place: bytes) -> Iterator[Any] | None:
        """Return the iterator at its place. None: it was not saved."""
        if not place.startswith(b"\x80"):  # as each pickle does
            say_reloading(step, place.decode())
            return None
        known = {path: one for path, (one, _) in self._found.items()}
        unpickler = StateUnpickler((place, ()), known)
        items, states, attributes = unpickler.load()
        for path in attributes.keys() & known.keys():
            now = attributes_of(known[path])
            set_attributes(known[path], now, now | attributes[path])
        set_hidden_states(self._found, states)
        for iterator, index in unpickler.iterators:
            iterator.__setstate__(index)
        return items  # type: ignore[no-any-return]


def _innermost(source: object) -> Iterator[Any]:
    """Yield the source of a loop, or the iterators within an iterator of Python, such as a `zip`."""
    if not is_of_python(source):
        yield source
        return
    for _, part in ITERATOR.parts(source):
        if hasattr(type(part), "__next__"):
            yield from _innermost(part)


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


def cursor_for(source: Iterable[Any]) -> LoaderCursor | None:
    """Return a cursor if a source consists of nothing but PyTorch's loaders."""
    inner = list(_innermost(source))
    return LoaderCursor(source) if inner and all(map(_is_ordinary, inner)) else None
