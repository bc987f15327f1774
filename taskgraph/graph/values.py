"""The codec of a graph: that of all tasks, with the adapters for the libraries that the program has imported."""

from __future__ import annotations

import importlib
import io
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from taskgraph._native.memory.message import copy_of_buffer
from taskgraph._native.memory.tensors import Tensors
from taskgraph.core.tasks.codec import Codec
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.own_context import OutsideEpoch
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CannotPickle
from taskgraph.state.saving import pickling

_LIBRARIES = ("torch", "pandas", "xarray")
"""Each has a module in `taskgraph.graph.adapters`."""


class GraphCodec(Codec):
    """Turns the values of a graph into frames, and back."""

    def __init__(self) -> None:
        super().__init__()
        self._unseen: tuple[str, ...] = _LIBRARIES
        self._adapters: dict[type, ModuleType] = {}

    def encode_result(self, value: object) -> list[Any]:
        """Encode the result of a task. What pickle refuses, such as a lambda, is saved as in a snapshot."""
        try:
            return super().encode_result(value)
        except CannotPickle:
            stream = io.BytesIO()
            try:
                _ResultPickler(stream, {}, pickling.NO_TASK, None).dump(value)
            except Exception as error:
                raise CannotPickle(error) from error
            return self.encode(_PickledResult(stream.getvalue()))

    def copy_buffer(self, buffer: memoryview) -> Any:
        """Return a writable copy of some bytes, in memory that earlier values have used."""
        return copy_of_buffer(buffer)

    def reducers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the functions that reduce objects for pickle, by type."""
        adapters = self._loaded_adapters().items()
        return super().reducers() | {cls: adapter.reduce for cls, adapter in adapters if hasattr(adapter, "reduce")}

    def copy(self, value: object) -> object:
        """Return an equal object that shares no mutable data with `value`."""
        adapter = self._adapters.get(type(value))
        copied = adapter.copy(value) if adapter is not None and hasattr(adapter, "copy") else None
        return super().copy(value) if copied is None else copied

    def memory_of(self, value: object) -> tuple[str, tuple[int, ...], int, int] | None:
        """See `Codec`."""
        return self._use_tensors().memory_of(value) if "torch" in sys.modules and self.adapter_of(value) else None

    def allocate(self, kind: str, shape: tuple[int, ...]) -> tuple[object, int, int]:
        """See `Codec`."""
        return self._use_tensors().allocate(kind, shape)

    def _use_tensors(self) -> Tensors:
        """Replace the two methods above by compiled ones."""
        tensors = Tensors(importlib.import_module("torch"))
        vars(self).update(memory_of=tensors.memory_of, allocate=tensors.allocate)
        return tensors

    def adapter_of(self, value: object) -> ModuleType | None:
        """Return the module of `taskgraph.graph.adapters` for the type of a value, or for one of its bases."""
        adapters = self._adapters if type(value) in self._adapters else self._loaded_adapters()
        for cls in type(value).__mro__:
            if cls in adapters:
                return adapters[cls]
        return None

    def _loaded_adapters(self) -> dict[type, ModuleType]:
        for library in self._unseen:
            if library in sys.modules:
                adapter = importlib.import_module(f"taskgraph.graph.adapters.{library}")
                self._adapters |= dict.fromkeys(adapter.TYPES, adapter)
                self._unseen = tuple(other for other in self._unseen if other != library)
        return self._adapters


class _ResultPickler(pickling.StatePickler):
    """Leaves out the job's machinery. A lambda may have captured its task, which refers to that."""

    def reduce(self, value: Any) -> Any:
        return (type(None), ()) if isinstance(value, Framework | Context | OutsideEpoch) else super().reduce(value)


class _PickledResult(NamedTuple):
    """Its pickle loads as the result itself."""

    pickled: bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return pickling.loads, (self.pickled,)
