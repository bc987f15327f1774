"""Pickle calls and their results for another process, on top of cloudpickle.

Recorded results name `_class_of_call` and `_generator`, so these two functions must stay here. They also name
`taskgraph.core.tasks.stored_code.load_code`.
"""

from __future__ import annotations

import io
import marshal
import pickle
import random
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Literal, NamedTuple

import cloudpickle
import numpy as np
import xxhash

from taskgraph._native.state.checks import underlying
from taskgraph.core.tasks.pickled_names import Unpickler, is_at_module_level, load_stored
from taskgraph.core.tasks.stored_code import reduce_code
from taskgraph.pools.generators import is_own_generator
from taskgraph.pools.host_blobs import OpenBlob
from taskgraph.pools.memmaps import PlaceInFile, lock_copy, place_of, reopen, stands_for_file
from taskgraph.pools.plain_functions import are_plain, copy_plain
from taskgraph.state.objects.views import reduce_array, view_in

LARGE_BYTES = 32 << 10
"""An array or a pickle of this size becomes a blob, which is sent to each process once."""

SCALARS = frozenset({str, bytes, int, float, bool, type(None)})
CACHED_FUNCTION = type(lru_cache(len))
_blobs = ContextVar[Mapping[int, Any]]("blobs")
_classes = ContextVar[Sequence[type]]("classes")
_last_function: dict[bytes | int, list[FunctionType] | None] = {}
"""By the pickle of the last call's function, unused copies of its definitions if they are plain."""


def is_importable(definition: Any) -> bool:
    """Return whether another process finds a function or a class by its name."""
    return definition.__module__ != "__main__" and is_at_module_level(definition)


def is_large_array(value: Any) -> bool:
    """Return whether a value is an array that becomes a blob."""
    return type(value) in (np.ndarray, np.memmap) and value.nbytes >= LARGE_BYTES and not value.dtype.hasobject


def order_of(array: Any) -> Literal["C", "F"]:
    """Return the memory order in which an array arrives."""
    return "F" if array.flags.fnc else "C"


def bytes_of(array: Any) -> Any:
    """Return the content of an array as a flat array of bytes, without a copy if possible. See also `underlying`."""
    return underlying(array)[0].ravel(order_of(array)).view(np.uint8)


def digest_of_array(array: Any) -> int:
    """Return the digest of an array's content."""
    return xxhash.xxh3_128_intdigest(bytes_of(array))


def global_generator(value: object) -> tuple[Any, ...] | None:
    """Reduce a global random number generator to a reference. As a copy, it would give each call the same numbers."""
    if value is random._inst:
        return _generator, ("random",)
    return (_generator, ("numpy",)) if value is np.random.mtrand._rand else None


def _generator(name: str) -> object:
    return random._inst if name == "random" else np.random.mtrand._rand


def _copy_of(blob: bytes | OpenBlob) -> Any:
    return blob.view() if isinstance(blob, OpenBlob) else bytearray(blob)


def _array(digest: int, dtype: Any, shape: tuple[int, ...], order: Any) -> Any:
    """Return the array of a blob. A vast view has its place in the `underlying` items instead of an order."""
    memory, size = _copy_of(_blobs.get()[digest]), dtype.itemsize
    if isinstance(order, str):
        return np.ndarray(shape, dtype, memory, order="F" if order == "F" else "C")
    items = np.frombuffer(memoryview(memory).toreadonly(), dtype)  # a write would change many elements
    return view_in(items, order[0] * size, shape, [step * size for step in order[2]], dtype)


def _mapped_array(
    place: PlaceInFile | None, strides: tuple[int, ...], digest: int, dtype: Any, shape: tuple[int, ...], order: Any
) -> Any:
    array = place and reopen(place, dtype, shape, strides)
    return lock_copy(_array(digest, dtype, shape, order)) if array is None else array


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)


def _class_of_call(index: int) -> type:
    return _classes.get()[index]


def _reduce_cached_property(value: cached_property[Any]) -> tuple[Any, ...]:
    """Leave out the lock that it has in Python 3.11."""
    return cached_property, (value.func,), {name: one for name, one in vars(value).items() if name != "lock"}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    dispatch_table = cloudpickle.Pickler.dispatch_table.new_child({cached_property: _reduce_cached_property})

    def __init__(self) -> None:
        self._stream = io.BytesIO()
        super().__init__(self._stream, protocol=5)

    def dumps(self, value: object) -> bytes:
        self.dump(value)
        return self._stream.getvalue()

    def reducer_override(self, value: Any) -> Any:
        if type(value) is CodeType:  # cloudpickle may drop the file name, which tracebacks and debuggers need
            return marshal.loads, (marshal.dumps(value),)
        if type(value) is CACHED_FUNCTION and not is_importable(value):
            return _cached, (value.__wrapped__, value.cache_parameters())
        if type(value) is np.ndarray and underlying(value)[1]:
            return reduce_array(value)
        return global_generator(value) or super().reducer_override(value)


class CallContents(NamedTuple):
    """The objects within a call that the pool has to know. The sender and the receiver have them in the same order.

    Attributes
    ----------
    definitions
        The functions and classes that are pickled by value.
    generators
        The random number generators.
    mapped
        The arrays that stand for writable files, each with the digest of its content.
    """

    definitions: list[Any]
    generators: list[Any]
    mapped: list[tuple[Any, int]]


class CallPickler(_Pickler):
    """Pickles one part of a call.

    Parameters
    ----------
    blob_of_array
        Returns the digest and the blob of a large array.
    namespaces
        cloudpickle's stand-ins for the global variables of each module, which all parts have to share.
    shares_files
        Whether a writable `np.memmap` may arrive as such.

    Attributes
    ----------
    blobs
        The blobs of its large arrays, by digest.
    """

    def __init__(
        self, blob_of_array: Callable[[Any], tuple[int, Any]], namespaces: dict[int, Any], shares_files: bool
    ) -> None:
        super().__init__()
        self._blob_of_array, self.globals_ref, self._shares_files = blob_of_array, namespaces, shares_files
        self.blobs: dict[int, Any] = {}
        self.contents = CallContents([], [], [])

    def dumps(self, value: object) -> bytes:
        """Return the pickle of a value and of its contents. Those lists are complete when pickle reaches them."""
        return super().dumps((value, *self.contents))

    def reducer_override(self, value: Any) -> Any:
        """Take large arrays out, and note the contents."""
        writes_to_file = stands_for_file(value)
        if is_large_array(value) or writes_to_file:
            digest, self.blobs[digest] = self._blob_of_array(value)
            layout = digest, value.dtype, value.shape, underlying(value)[1] or order_of(value)
            if not writes_to_file:
                return _array, layout
            self.contents.mapped.append((value, digest))
            return _mapped_array, (place_of(value) if self._shares_files else None, value.strides, *layout)
        if is_own_generator(value):
            self.contents.generators.append(value)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented or (len(reduced) == 2 and reduced[0] is not _cached):
            return reduced
        self.contents.definitions.append(value)
        if type(value) in (FunctionType, CACHED_FUNCTION):
            return reduced
        # cloudpickle recognizes a class by an id. Under plain `python` it would find the script's own class, and
        # replace its methods by copies that no longer see the script's variables.
        make, (*arguments, class_id, extra), *state = reduced
        return make, (*arguments, f"{class_id}'", extra), *state


class LinkingPickler(CallPickler):
    """Pickles a part that shares objects with earlier parts, given the result of `taskgraph.pools.parts.links_of`."""

    def __init__(self, links: Mapping[int, tuple[int, int]], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._links = links

    def persistent_id(self, value: object) -> tuple[int, int] | None:
        """Refer to an object of an earlier part."""
        return self._links.get(id(value))


class _PartLoader(Unpickler):
    earlier: Sequence[_PartLoader]

    @cached_property
    def objects(self) -> dict[int, Any]:
        return self.memo.copy()

    def persistent_load(self, link: tuple[int, int]) -> Any:
        return self.earlier[link[0]].objects[link[1]]


class _ReferringLoader(Unpickler):
    find: Callable[[Any], Any]

    def persistent_load(self, reference: Any) -> Any:
        return self.find(reference)


def load_referring(digest: int, blobs: Mapping[int, Any], find: Callable[[Any], Any]) -> Any:
    """Load the blob with a pickle from a `CallPickler`. `find` returns the object for a persistent id."""
    loader, token = _ReferringLoader(_reader_of(blobs[digest])), _blobs.set(blobs)
    loader.find = find
    try:
        return loader.load()[0]
    finally:
        _blobs.reset(token)


def _reader_of(source: bytes | OpenBlob) -> Any:
    return source.view() if isinstance(source, OpenBlob) else io.BytesIO(source)


def load_parts(pickles: Sequence[bytes | int], blobs: Mapping[int, Any]) -> tuple[list[Any], CallContents]:
    """Return new copies of the parts of a call, and their contents."""
    function, arguments = pickles[0], pickles[-1]
    plain = _last_function.get(function)
    if plain and not blobs and isinstance(arguments, bytes) and len(pickles) == 2 and pickle.BINPERSID not in arguments:
        copies = copy_plain(plain)  # without that opcode, the arguments cannot refer to the function's objects
        value, definitions, generators, mapped = load_stored(arguments)
        return [copies[0], value], CallContents([*copies, *definitions], generators, mapped)
    return _unpickle_parts(pickles, blobs)


def _note_function(pickled: bytes | int, function: object, definitions: list[Any]) -> None:
    if pickled not in _last_function:
        is_plain = definitions and function is definitions[0] and are_plain(definitions)
        _last_function.clear()
        _last_function[pickled] = copy_plain(definitions) if is_plain else None


def _unpickle_parts(pickles: Sequence[bytes | int], blobs: Mapping[int, Any]) -> tuple[list[Any], CallContents]:
    values, contents = list[Any](), CallContents([], [], [])
    loaders: list[_PartLoader] = []
    token = _blobs.set(blobs)
    try:
        for pickled in pickles:
            loader = _PartLoader(_reader_of(blobs[pickled] if isinstance(pickled, int) else pickled))
            loader.earlier, loaders = loaders, [*loaders, loader]
            value, definitions, generators, mapped = loader.load()
            if not values:
                _note_function(pickled, value, definitions)
            values.append(value)
            contents.definitions.extend(definitions)
            contents.generators.extend(generators)
            contents.mapped.extend(mapped)
    finally:
        _blobs.reset(token)
    return values, contents


def classes_among(definitions: Sequence[Any]) -> list[type]:
    """Return the classes in an order that is the same in every process."""
    classes = [one for one in definitions if isinstance(one, type)]
    return classes and sorted(dict.fromkeys(classes), key=lambda cls: cls.__name__)


class ResultPickler(_Pickler):
    """Pickles a result. It refers to the call's classes by position, so a later run gets instances of its own."""

    def __init__(self, classes: Sequence[type]) -> None:
        super().__init__()
        self._positions = {id(cls): index for index, cls in enumerate(classes)}

    def reducer_override(self, value: Any) -> Any:
        """Replace the call's classes, and prepare code for another Python, which may find the result in a record."""
        if type(value) is CodeType:
            return reduce_code(value)
        if id(value) in self._positions:
            return _class_of_call, (self._positions[id(value)],)
        return super().reducer_override(value)


def load_result(pickled: bytes, classes: Sequence[type]) -> Any:
    """Load what a `ResultPickler` has pickled, given the caller's classes."""
    token = _classes.set(classes)
    try:
        return load_stored(pickled)
    finally:
        _classes.reset(token)
