"""Pickle calls and their results for another process, on top of cloudpickle.

Recorded results name `_class_of_call` and `_generator`, so these two functions must stay here.
"""

from __future__ import annotations

import io
import marshal
import mmap
import pickle
import random
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, Literal
from weakref import finalize

import cloudpickle
import numpy as np

from taskgraph.pools.memmaps import lock_copy, stands_for_file
from taskgraph.state.origin import is_at_module_level
from taskgraph.system.memory_file import memory_file

LARGE_BYTES = 32 << 10
"""An array or a pickle of this size becomes a blob, which is sent to each process once."""

_CACHED_FUNCTION = type(lru_cache(len))
_blobs = ContextVar[Mapping[int, Any]]("blobs")
_classes = ContextVar[Sequence[type]]("classes")


def is_importable(definition: Any) -> bool:
    """Return whether another process finds a function or a class by its name."""
    return definition.__module__ != "__main__" and is_at_module_level(definition)


def is_large_array(value: Any) -> bool:
    """Return whether a value is an array that becomes a blob."""
    return type(value) in (np.ndarray, np.memmap) and value.nbytes >= LARGE_BYTES and not value.dtype.hasobject


def order_of(array: Any) -> Literal["C", "F"]:
    """Return the memory order in which an array arrives."""
    return "F" if array.flags.fnc else "C"


def global_generator(value: object) -> tuple[Any, ...] | None:
    """Reduce a global random number generator to a reference. As a copy, it would give each call the same numbers."""
    if value is random._inst:
        return _generator, ("random",)
    return (_generator, ("numpy",)) if value is np.random.mtrand._rand else None


def _generator(name: str) -> object:
    return random._inst if name == "random" else np.random.mtrand._rand


class MappedBlob:
    """A blob of which each call gets a copy-on-write view, since a real copy would take too long."""

    def __init__(self, data: bytes) -> None:
        self._file = open(memory_file("taskgraph-argument"), "r+b")  # noqa: SIM115
        finalize(self, self._file.close)
        self._file.write(data)
        self._file.flush()

    def view(self) -> mmap.mmap:
        """Return a private, writable view."""
        return mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_COPY)


def _copy_of(blob: bytes | MappedBlob) -> Any:
    return blob.view() if isinstance(blob, MappedBlob) else bytearray(blob)


def _array(digest: int, dtype: Any, shape: tuple[int, ...], order: Literal["C", "F"]) -> Any:
    return np.ndarray(shape, dtype, _copy_of(_blobs.get()[digest]), order=order)


def _read_only_array(*arguments: Any) -> Any:
    return lock_copy(_array(*arguments))


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)


def _class_of_call(index: int) -> type:
    return _classes.get()[index]


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self) -> None:
        self._stream = io.BytesIO()
        super().__init__(self._stream, protocol=5)

    def dumps(self, value: object) -> bytes:
        self.dump(value)
        return self._stream.getvalue()

    def reducer_override(self, value: Any) -> Any:
        if type(value) is CodeType:  # cloudpickle may drop the file name, which tracebacks and debuggers need
            return marshal.loads, (marshal.dumps(value),)
        if type(value) is _CACHED_FUNCTION and not is_importable(value):
            return _cached, (value.__wrapped__, value.cache_parameters())
        return global_generator(value) or super().reducer_override(value)


class CallPickler(_Pickler):
    """Pickles one part of a call.

    Attributes
    ----------
    blobs
        The bytes of its large arrays, by digest.
    definitions
        The functions and classes that it contains by value.
    """

    def __init__(self, blob_of_array: Callable[[Any], tuple[int, bytes]]) -> None:
        super().__init__()
        self._blob_of_array = blob_of_array
        self.blobs: dict[int, bytes] = {}
        self.definitions: list[Any] = []

    def dumps(self, value: object) -> bytes:
        """Return the pickle of a value and of its definitions. That list is complete when pickle reaches it."""
        return super().dumps((value, self.definitions))

    def reducer_override(self, value: Any) -> Any:
        """Take large arrays out, and note the definitions."""
        writes_to_file = stands_for_file(value)
        if is_large_array(value) or writes_to_file:
            digest, self.blobs[digest] = self._blob_of_array(value)
            return _read_only_array if writes_to_file else _array, (digest, value.dtype, value.shape, order_of(value))
        reduced = super().reducer_override(value)
        if reduced is NotImplemented or len(reduced) == 2:
            return reduced
        self.definitions.append(value)
        if type(value) is FunctionType:
            return reduced
        # cloudpickle recognizes a class by an id. Under plain `python` it would find the script's own class, and
        # replace its methods by copies that no longer see the script's variables.
        make, (*arguments, class_id, extra), *state = reduced
        return make, (*arguments, f"{class_id}'", extra), *state


def load_part(pickled: bytes | int, blobs: Mapping[int, Any]) -> tuple[Any, list[Any]]:
    """Return a new copy of what a `CallPickler` has pickled, and of its definitions."""
    token = _blobs.set(blobs)
    try:
        value, definitions = pickle.loads(_copy_of(blobs[pickled]) if isinstance(pickled, int) else pickled)
    finally:
        _blobs.reset(token)
    return value, definitions


def classes_among(definitions: Sequence[Any]) -> list[type]:
    """Return the classes in an order that is the same in every process."""
    classes = dict.fromkeys(one for one in definitions if isinstance(one, type))
    return sorted(classes, key=lambda cls: cls.__name__)


class ResultPickler(_Pickler):
    """Pickles a result. It refers to the call's classes by position, so a later run gets instances of its own."""

    def __init__(self, classes: Sequence[type]) -> None:
        super().__init__()
        self._positions = {id(cls): index for index, cls in enumerate(classes)}

    def reducer_override(self, value: Any) -> Any:
        """Replace the call's classes."""
        if id(value) in self._positions:
            return _class_of_call, (self._positions[id(value)],)
        return super().reducer_override(value)


def load_result(pickled: bytes, classes: Sequence[type]) -> Any:
    """Load what a `ResultPickler` has pickled, given the caller's classes."""
    token = _classes.set(classes)
    try:
        return pickle.loads(pickled)
    finally:
        _classes.reset(token)
