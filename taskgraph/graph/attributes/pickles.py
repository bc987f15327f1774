"""Pickle the contents of a task's objects. What the pickle cannot or must not hold is left out, and never an error."""

from __future__ import annotations

import io
import logging
import pickle
import threading
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import BuiltinMethodType, MethodType
from typing import Any

import numpy as np

from taskgraph._native.state.checks import Tables
from taskgraph.core.tasks.framework import Framework
from taskgraph.graph.attributes.channels import reduce_kept
from taskgraph.state.finding.entries import Missing
from taskgraph.state.objects import kinds
from taskgraph.state.objects.packed import Large, Packed
from taskgraph.state.objects.reopened import can_be_reopened, reduce_output
from taskgraph.state.objects.whole import reduce_by_attributes
from taskgraph.state.registry import makers
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.state.saving.pickling import StatePickler
from taskgraph.state.watching.roles import LOCKS, drops_attributes, is_handle, is_value

_NOTHING = type(None), ()


class Unbuilt(Missing):
    """Stands for an object that a pickle refers to by its path, and that this process does not have."""

    def __getattr__(self, name: str) -> Unbuilt:
        if name.startswith("__"):
            raise AttributeError(name)
        return self  # in place of its method


def view_of(make: Callable[..., object], base: object, *form: object) -> object:
    """Make a view, unless its base is absent."""
    return base if isinstance(base, Unbuilt) else make(base, *form)


class _Pickler(StatePickler):
    """Saves None for a handle that an epoch has made. With `lost`, it does the same for what cannot be pickled."""

    lost: list[object] | None = None
    framework: Framework

    def stand_in(self, value: Any) -> Any:
        return self.paths.get(id(value)) if id(value) in SCRATCH_OBJECTS else super().stand_in(value)

    def reduce(self, value: Any) -> Any:
        if type(value) is np.ndarray and id(value) not in SCRATCH_OBJECTS:
            made = super().reduce(value)
            is_view = made is not NotImplemented and value.base is not None and isinstance(made[1][0], np.ndarray)
            return (view_of, (made[0], *made[1])) if is_view and len(made) == 2 else made
        if kept := reduce_kept(value, self.framework):
            return kept
        if is_method_of_lost_handle(value, self.paths):
            return _NOTHING
        if _is_code_or_value(value):
            return self._reduce_readable(value)
        if file := id(value) not in SCRATCH_OBJECTS and reduce_output(value):
            return file
        if is_handle(value):
            return _reduce_handle(value)
        if drops_attributes(value):
            return reduce_by_attributes(value, self._is_known) or self._lose(value)
        made, kind = makers.reduce_call(value), adapter_of(type(value)).in_graphs
        if made and kind:
            return *made, kind.content(value), None, None, fill_made
        return made or self._reduce_readable(value)

    def _reduce_readable(self, value: Any) -> Any:
        if self.lost is None:
            return super().reduce(value)
        try:
            made = super().reduce(value)
            self.ordinary.discard(type(value))
            if made is NotImplemented and not _is_code_or_value(value) and type(value) not in self.dispatch_table:
                kinds.reduced(value)
        except Exception:  # a class may refuse to be pickled with any exception
            return self._lose(value)
        return made

    def _lose(self, value: object) -> Any:
        if self.lost is None:
            raise pickle.PicklingError(f"a {type(value).__name__} cannot be saved")
        self.lost.append(value)
        return _NOTHING


def fill_made(value: object, content: object) -> None:
    """Give its content to an object that a recorded call has made again."""
    if kind := adapter_of(type(value)).in_graphs:
        kind.fill(value, content)


def _is_code_or_value(value: object) -> bool:
    return is_value(value) or (callable(value) and type(value).__module__ == "builtins")


def is_renewed(handle: object) -> bool:
    """Return whether a restore gives a task a handle that is as good as this one, such as a new lock."""
    is_known = isinstance(handle, (*LOCKS, logging.Logger, ThreadPoolExecutor)) or adapter_of(type(handle)).renew
    return bool(is_known or can_be_reopened(handle)) and id(handle) not in SCRATCH_OBJECTS


def is_method_of_lost_handle(value: object, known: Container[int]) -> bool:
    """Return whether a value is a method of a handle that a restore lacks, such as ``ctx.shutdown``."""
    owner = value.__self__ if isinstance(value, MethodType | BuiltinMethodType) else None
    return owner is not None and id(owner) not in known and is_handle(owner) and not is_renewed(owner)


def _reduce_handle(value: Any) -> Any:
    """Reduce a handle to a new one if that is as good, and otherwise to None."""
    if not is_renewed(value):
        return _NOTHING
    if renew := adapter_of(type(value)).renew:
        return renew(value)
    if isinstance(value, threading.Condition):
        return threading.Condition, (value._lock,)  # type: ignore[attr-defined]
    if isinstance(value, ThreadPoolExecutor):
        start = getattr(value, "_initializer", None), getattr(value, "_initargs", ())
        return ThreadPoolExecutor, (value._max_workers, value._thread_name_prefix, *start)
    if isinstance(value, LOCKS):
        return (threading.Lock if type(value) is LOCKS[0] else threading.RLock), ()
    return logging.getLogger, (value.name,)


def dump(
    value: object,
    paths: Tables,
    task: object,
    framework: Framework,
    memory: Sequence[object],
    copies: Container[int] | None,
    on_adapted: Callable[[object], None],
    first_finalizer: int,
) -> tuple[Packed, list[object]]:
    """Return the pickle of a value, and the objects that it lacks because they cannot be read.

    The parameters are those of `StatePickler`. With `copies` as None, the value is no whole state: large values stay
    within the pickle, and finalizers are left out. `on_adapted` is called with each of its `adapted` objects.
    """

    def attempt(lost: list[object] | None, *, is_deep: bool) -> tuple[Packed, list[object]]:
        stream, large = io.BytesIO(), None if copies is None else list[Large]()
        pickler = _Pickler(stream, paths, task, large, memory, is_state=True, is_deep=is_deep)  # type: ignore[arg-type]
        pickler.lost, pickler.copies, pickler.framework = lost, copies, framework
        pickler.first_finalizer = None if copies is None else first_finalizer
        pickler.dump(value)
        for one in pickler.adapted.values():
            on_adapted(one)
        return Packed(stream.getvalue(), tuple(large or ())), lost or []

    try:
        return attempt(None, is_deep=False)
    except MemoryError:
        raise
    except Exception:
        return attempt([], is_deep=True)
