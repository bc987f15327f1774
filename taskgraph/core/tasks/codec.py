"""Turn objects and dtypes into bytes, and back.

Objects are pickled with protocol 5, large buffers outside the pickle stream. These then cost what an array costs on
its own. What pickle refuses goes to the serializer of mpi4py, which a program may have replaced, as by
``MPI.pickle.__init__(dill.dumps, dill.loads)``.
"""

from __future__ import annotations

import copyreg
import importlib
import io
import pickle
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import ModuleType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds
from taskgraph.core.tasks.pickled_names import load_stored
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CannotPickle

MAX_DTYPES = 256
"""Number of dtypes cached in each direction."""

_PLAIN = frozenset({int, float, complex, str, bytes, bool, type(None), np.float64, np.int64})


class Codec:
    """Turns objects into frames, and back. Each rank has one, for use by one thread."""

    def __init__(self) -> None:
        # Each entry has the hash at that time: a dtype is not immutable, its fields can be renamed in place.
        self._dumped: dict[int, tuple[np.dtype[Any], int, bytes]] = {}
        self._loaded: dict[bytes, tuple[np.dtype[Any], int]] = {}

    def encode(self, value: object, *, copies: bool = True) -> list[Any]:
        """Return the pickle stream, followed by the large buffers. With `copies` they share no memory with `value`.

        Raises
        ------
        CannotPickle
        """
        if type(value) in _PLAIN:
            return [pickle.dumps(value, 5)]
        beside: list[Any] = []
        stream = io.BytesIO()

        def keep_in_stream(buffer: pickle.PickleBuffer) -> bool:
            with buffer.raw() as raw:
                if raw.nbytes < thresholds.BESIDE_BYTES:
                    return True
                beside.append(self.copy_buffer(raw) if copies else buffer.raw())
                return False

        pickler = pickle.Pickler(stream, protocol=5, buffer_callback=keep_in_stream)
        pickler.dispatch_table = self.reducers()
        try:
            pickler.dump(value)
        except Exception as error:
            return [_by_mpi4py(value, error)]
        return [stream.getvalue(), *beside]

    def encode_result(self, value: object) -> list[Any]:
        """Do the same as `encode` without copies, for the result of a task."""
        return self.encode(value, copies=False)

    def copy_buffer(self, buffer: memoryview) -> Any:
        """Return a writable copy of some bytes."""
        return bytearray(buffer)

    def reducers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the functions that reduce objects for pickle, by type."""
        return {**copyreg.dispatch_table, np.ndarray: reduced}

    def decode(self, frames: Sequence[Any], *, copies: bool = True) -> object:
        """Return the object. It owns the memory of all frames after the first, which must be writable.

        If the object itself is an array, `copies` has its data copied into new memory.

        Raises
        ------
        CannotPickle
        """
        try:
            value = load_stored(frames[0], frames[1:])
        except Exception as error:
            raise CannotPickle(error) from error
        return value.copy(order="A") if copies and type(value) is np.ndarray and not value.flags.owndata else value

    def copy(self, value: object) -> object:
        """Return an equal object that shares no mutable data with `value`."""
        if type(value) in _PLAIN:
            return value
        return self.decode(self.encode(value))

    def adapter_of(self, value: object) -> ModuleType | None:
        """Return the module of `taskgraph.graph.adapters` for the type of a value. Only a graph has any."""
        return None

    def memory_of(self, value: object) -> tuple[str, tuple[int, ...], int, int] | None:
        """Return the kind, shape, address and size of a library's array whose memory is its value, and else None."""
        return None

    def allocate(self, kind: str, shape: tuple[int, ...]) -> tuple[object, int, int]:
        """Return a new array of a kind that `memory_of` has named, with its address and its size."""
        raise NotImplementedError

    def dump_dtype(self, dtype: np.dtype[Any]) -> bytes:
        """Return a dtype as bytes."""
        known = self._dumped.get(id(dtype))
        if known is None or known[1] != hash(dtype):
            if len(self._dumped) >= MAX_DTYPES:
                self._dumped.clear()
            known = self._dumped[id(dtype)] = (dtype, hash(dtype), pickle.dumps(dtype, protocol=5))
        return known[2]

    def load_dtype(self, data: bytes) -> np.dtype[Any]:
        """Return the dtype. Raise ValueError if the bytes are not a dtype, or its arrays contain references."""
        known = self._loaded.get(data)
        if known is not None and known[1] == hash(known[0]):
            return known[0]
        dtype = pickle.loads(data)
        if not isinstance(dtype, np.dtype) or dtype.hasobject:
            raise ValueError("the header of a message does not hold a plain dtype")
        if len(self._loaded) >= MAX_DTYPES:
            self._loaded.clear()
        self._loaded[data] = (dtype, hash(dtype))
        return dtype


class _Serialized(NamedTuple):
    """An object as the serializer of a module of mpi4py has written it. Its pickle loads as the object itself."""

    module: str
    data: bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return _load, (self.module, self.data)


def _load(module: str, data: bytes) -> object:
    return importlib.import_module(module).pickle.loads(data)


def _by_mpi4py(value: object, refusal: Exception) -> bytes:
    """Return a pickle of an object that pickle has refused. Raise `CannotPickle` if mpi4py refuses it too."""
    for module in ("mpi4py.MPI", "mpi4py.util.pkl5"):
        if module in sys.modules:
            with suppress(Exception):
                return pickle.dumps(_Serialized(module, sys.modules[module].pickle.dumps(value)), 5)
    raise CannotPickle(refusal) from refusal


def reduced(array: NDArray[Any]) -> Any:
    """Reduce an array within an object for pickle, so that it arrives writable, as every array does.

    The array may be read-only because it is lent to another channel, and pickle would preserve that.
    """
    if not array.flags.writeable:
        array = array.copy(order="K")
    elif array.nbytes >= thresholds.BESIDE_BYTES and _has_gaps(array):
        array = array.copy()  # NumPy would use the same order, but copy it into the stream and out again
    return array.__reduce_ex__(5)


def _has_gaps(array: NDArray[Any]) -> bool:
    """Return True if an array is not contiguous, in whatever order of its axes."""
    return not (array.flags.forc or array.transpose(np.argsort(array.strides)[::-1]).flags.c_contiguous)
