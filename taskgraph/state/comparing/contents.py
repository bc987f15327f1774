"""Compute digests of the data that a value holds in memory, either completely or from samples of all its parts.

The digests show whether a value, such as an attribute of a task, differs between two processes or two runs. Equal data
have equal digests in every process. Reading loads no lazy data and reads from no handle, and a memory-mapped file is
represented by its name and size. A value gets one digest per path within it, so that a difference can be located.

Checkpoints and replays store complete digests, so any change to how these are computed needs a new `VERSION`.
"""

from __future__ import annotations

import array
import mmap
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from itertools import islice, zip_longest
from pickle import PickleBuffer
from typing import Any, TypeVar
from weakref import ProxyTypes

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph._native.state.checks import underlying
from taskgraph._native.state.objects import checksum_of_atoms, checksum_of_items, checksums_of_instances
from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_of_library, is_of_program, is_standard
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.excerpts import some_of, stride_of
from taskgraph.state.finding.digest import checksum, checksum_of_content, checksum_of_data
from taskgraph.state.finding.entries import MOST_ITEMS, is_ours
from taskgraph.state.finding.walk import shortened
from taskgraph.state.objects.internals import is_foreign_compiled
from taskgraph.state.objects.kinds import (
    DICT,
    OBJECT,
    OPAQUE,
    REDUCED,
    can_be_pickled,
    is_data,
    kind_of,
    may_be_address,
    reduced,
    shows_progress,
    size_of_data,
)
from taskgraph.state.objects.mapped import is_on_disk, mapped_file
from taskgraph.state.objects.views import in_rows
from taskgraph.state.registry.adapter import Adapter, adapter_of, normal_form_of
from taskgraph.state.registry.attributes import (
    ATOMS,
    array_attributes,
    attributes_of,
    builtin_type,
    lasting_attributes,
    named,
    slots_of,
)
from taskgraph.state.registry.kind import Kind, Parts
from taskgraph.state.registry.own_device import is_own_device

# A process reads data once, even if many of its tasks refer to it. The cache holds results for single objects, and for
# *walks*, which cover an object and everything reachable from it.

_Result = TypeVar("_Result")

Seen = dict[int, tuple[object, int]]
"""The objects that a reader has visited, each with its digest, by id. They stay alive, so that no id is reused."""

_MOST_WALKS = 32
"""The number of walks to keep, which is limited because each one holds a table of all its objects.

Tasks that share data are read one after another, so the most recently used walks suffice.
"""


class Walk(NamedTuple):
    """The result of reading `root` and everything reachable from it, independently of any objects read earlier."""

    root: object
    result: Any
    seen: Seen

    def avoids(self, tables: Iterable[Collection[int]]) -> bool:
        """Return True if the walk has visited no object whose id is in one of `tables`."""
        return all(self.seen.keys().isdisjoint(ids.keys() if isinstance(ids, dict) else ids) for ids in tables)


class Cache:
    """Results by the identity of the object that was read. The cache is valid only until one of its objects changes."""

    def __init__(self) -> None:
        self._results: dict[tuple[int, Hashable], tuple[object, Any]] = {}
        self._walks: dict[tuple[int, Hashable], Walk] = {}
        self.without_noise: Cache | None = None
        """The cache for readers that skip noise (see `ContentReader`). None: no reader has met any."""
        self.unreadable: list[type] = []
        """The class of each object that a reader has met, and whose changes its digest would not show."""

    def has(self, value: object, how: Hashable) -> bool:
        """Return True if `once` has a cached result for `value` and `how`."""
        return (id(value), how) in self._results

    def once(self, value: Any, how: Hashable, read: Callable[[Any], _Result]) -> _Result:
        """Return ``read(value)``, computed once per `value` and `how`. The key `how` distinguishes ways of reading."""
        key = id(value), how
        if key not in self._results:
            self._results[key] = value, read(value)
        result: _Result = self._results[key][1]
        return result

    def walk(self, root: object, how: Hashable) -> Walk | None:
        """Return the cached walk from `root`, and mark it as recently used. Return None if there is none."""
        if (found := self._walks.pop((id(root), how), None)) is not None:
            self._walks[id(root), how] = found
        return found

    def add_walk(self, walk: Walk, how: Hashable) -> None:
        """Cache a walk, and evict the least recently used one if there are too many."""
        self._walks[id(walk.root), how] = walk
        if len(self._walks) > _MOST_WALKS:
            del self._walks[next(iter(self._walks))]


VERSION = 5
"""The version of the rules for digests. The earlier versions differ as follows.

- Version 1 cannot distinguish ``1`` from ``[1]``, or a square matrix from its transpose.
- Up to version 2, `COMPARED_BY` is ignored, and the digest of a mapped file depends on the batch job's temporary
  directory if the file is in that directory.
- Up to version 3, long paths are not shortened.
- Up to version 4, the memory order of an array counts, a vast view is read element by element (`underlying`), and
  objects are not brought into their `NormalForm`.
"""
COMPARED_BY: dict[type, Callable[[Any], object]] = {}
"""For some classes of libraries, a function whose result is digested in place of an instance (see `compare_by`)."""
INTERNAL = " (internal)"
"""The path suffix for the internals of a library's object, which may include padding, addresses or timings."""
MAX_BYTES, MAX_ITEMS = 16 << 20, 10_000
"""Larger arrays and longer containers are sampled, unless the digest has to be complete."""
SAMPLE = 4096
"""The approximate number of elements in a sample."""
_MAX_PATHS, _MAX_NAMED_ITEMS = 10_000, 1000
"""The limits on the number of paths, and on the length of a container whose items get paths.

A part beyond these limits has no path of its own, and is included in the digest of the object that contains it.
"""
_CHUNK_BYTES = 1 << 18
_CONTAINERS = list, tuple, deque, dict
_BUFFERS = bytes, bytearray, array.array, memoryview, mmap.mmap, PickleBuffer

_FEW_OBJECTS = 32
"""A value with at most this many objects is not worth caching, and is read again for each task."""

Part = tuple[str, object, int]
"""A part of a value: its path, the object, and a digest of the object and of all within it that has no path."""
_Digested = tuple[int, list[object]]
"""The digest of an object itself, and the objects within it that this digest does not cover."""
_Opened = tuple[int, Parts, list[object]]
"""The digest of an object itself, its parts that have paths, and its other parts."""


class _Counters(tuple[int, ...]):
    """The integers that a library's compiled object pickles beside its arrays, such as a search tree's query counts."""


class ContentReader:
    """Computes the digests of one value. Each value needs a new reader, but readers may share a `cache`.

    Parameters
    ----------
    complete
        Whether to read every element of large objects.
    summary
        Returns a substitute digest (a *summary*) for an object that must not be inspected, and None for any other
        object.
    summarized
        Collections with the ids of all objects that have a summary although other objects of their type have none. Fast
        paths and cached results bypass `summary`, and so are not used for these objects. Views, handles and files need
        not be listed.
    version
        The `VERSION` of the stored digests that the result will be compared with. Readers that share a cache must use
        the same version.
    marks_internals
        Whether the internals of libraries' objects get separate digests, under paths that end in `INTERNAL`. If
        `complete` is False, `_Counters` get such separate digests in any case.
    skips_noise
        Whether to leave out the *noise* in libraries' objects: addresses, and raw memory, which contains addresses and
        padding. These differ between two processes that have built the same object, such as a ``KDTree``. Any other
        reader that meets noise creates `Cache.without_noise`, the cache for this kind of reader.
    """

    def __init__(
        self,
        *,
        complete: bool,
        summary: Callable[[Any], int | None],
        summarized: Sequence[Collection[int]],
        cache: Cache,
        version: int = VERSION,
        marks_internals: bool = False,
        skips_noise: bool = False,
    ) -> None:
        self._version, self._marks_internals, self._skips_noise = version, marks_internals, skips_noise
        self._is_complete, self._summary, self._summarized, self._cache = complete, summary, summarized, cache
        self._seen: Seen = {}
        self._seen_in_cache: list[Seen] = []
        self._shortcuts: dict[type, Callable[[Any], _Digested | None] | None] = {}
        self._is_in_shared_data = False
        self._num_uncacheable = 0
        """The number of summaries and mapped files found so far. A result that includes any is not cached."""

    def parts(self, root: object) -> Sequence[Part]:
        """Return the results of `by_path` as a list. For a cached value, the same list object is returned again."""
        how = "parts", self._marks_internals, bool(self._summarized)
        if (known := self._cache.walk(root, how)) is not None and known.avoids(self._summarized):
            found: list[Part] = known.result
            return found
        found = list(self.by_path(root))
        if not (self._num_uncacheable or self._seen_in_cache) and len(self._seen) > _FEW_OBJECTS:
            self._cache.add_walk(Walk(root, found, self._seen), how)
        return found

    def by_path(self, root: object) -> Iterator[Part]:
        """Yield each part of `root` with its path and its digest, breadth first."""
        todo, paths = deque([("", root, False)]), 0
        while todo:
            path, value, is_internal = todo.popleft()
            if type(value) in ProxyTypes or is_ours(value):
                continue
            is_internal = self._marks_internals and is_internal_to_library(value, is_internal)
            digest, parts, rest = self._visit(value)
            if paths < _MAX_PATHS:
                start = shortened(path) if self._version > 3 else path
                inner = [(start + label, part, is_internal) for label, part in parts]
                todo += inner
                paths += len(inner)
            else:
                digest, rest = self._without_paths(digest, parts, rest)
            digests = {is_internal: digest}
            if rest:
                read = self._combine_cached if len(rest) > _MAX_NAMED_ITEMS else self._combine
                digests = read(digest, rest, is_internal, value)
                self._seen[id(value)] = value, digests[is_internal]
            for is_marked, digest in digests.items():
                yield (path + INTERNAL if is_marked else path), value, digest

    def shallow(self, value: object) -> int:
        """Return a digest of an object and of the numbers and strings that it holds directly."""
        return self._without_paths(*self._open(value))[0]

    def _combine_cached(self, digest: int, rest: list[object], is_internal: bool, holder: object) -> dict[bool, int]:
        """Return the result of `_combine`, computed only once for all tasks that share the objects in `rest`.

        An object that this reader has already visited contributes differently to a digest. So the shared result is used
        only if it covers no such object.
        """
        how = digest, is_internal, self._marks_internals
        if (known := self._cache.walk(rest, how)) is None:
            outer, num_uncacheable = (self._seen, self._seen_in_cache), self._num_uncacheable
            self._seen, self._seen_in_cache = {}, []
            known = Walk(rest, self._combine(digest, rest, is_internal, holder), self._seen)
            self._seen, self._seen_in_cache = outer
            if self._num_uncacheable == num_uncacheable:
                self._cache.add_walk(known, how)
        elif not known.avoids(self._summarized):
            return self._combine(digest, rest, is_internal, holder)
        if not known.avoids([self._seen, *self._seen_in_cache]):
            return self._combine(digest, rest, is_internal, holder)
        self._seen_in_cache.append(known.seen)
        digests: dict[bool, int] = known.result
        return digests

    def _combine(self, digest: int, rest: list[object], is_internal: bool, holder: object) -> dict[bool, int]:
        """Combine `digest` with the digests of the objects in `rest` and of everything reachable from them.

        The result has up to two digests: that of libraries' internals under the key True, and that of all else under
        False.
        """
        digests = defaultdict(list, {is_internal: [digest]})
        todo, seen, shortcuts = deque([(rest, is_internal)]), self._seen, self._shortcuts
        special = [ids for ids in (seen, *self._seen_in_cache, *self._summarized) if ids or ids is seen]
        # Only its container leads to such an instance, so it needs no entry in `seen`.
        is_long = type(holder) in (list, dict) and len(rest) > _MAX_NAMED_ITEMS
        known = checksums_of_instances(rest, holder, self._has_no_slots, self._summarized) if is_long else ()
        while todo:
            values, is_holder_internal = todo.popleft()
            for value, own in zip_longest(values, known if values is rest else ()):
                if own:
                    digests[False].append(own)
                    continue
                cls, number = type(value), id(value)
                if cls is _Counters:
                    digests[True].append(checksum(value))
                    continue
                is_internal = self._marks_internals and is_internal_to_library(value, is_holder_internal)
                shortcut = shortcuts[cls] if cls in shortcuts else self._find_shortcut(value)
                for ids in special:
                    if number in ids:
                        shortcut = None
                own, inner = (shortcut and shortcut(value)) or self._without_paths(*self._visit(value))
                seen[number] = value, own
                digests[is_internal].append(own)
                if inner:
                    todo.append((inner, is_internal))
        return {key: checksum_of_atoms(found) for key, found in digests.items()}

    def _find_shortcut(self, value: object) -> Callable[[Any], _Digested | None] | None:
        """Return a fast path that reads values of this type as `_open` would, or None if there is none."""
        cls = type(value)
        shortcut: Callable[[Any], _Digested | None] | None = None
        if cls is np.ndarray:
            shortcut = _read_plain_array
        elif self._is_record(value):
            shortcut = partial(_read_record, self._summarized)  # no cycle, which would keep all objects alive
        self._shortcuts[cls] = shortcut
        return shortcut

    def _is_record(self, value: object) -> bool:
        cls = type(value)
        return _is_plain_record(cls) and self._summary(value) is None

    def _has_no_slots(self, value: object) -> bool:
        return not slots_of(type(value)) and self._is_record(value)

    def _without_paths(self, digest: int, parts: Parts, rest: list[object]) -> _Digested:
        """Fold the atoms among `parts` into `digest`. Return it with the objects that still need to be read."""
        if not parts:
            return digest, rest
        own, inner = checksum_of_items([digest, *parts], self._summarized)
        return own, inner + rest

    def _visit(self, value: object) -> _Opened:
        for seen in (self._seen, *self._seen_in_cache):
            if id(value) in seen:
                return seen[id(value)][1], (), []
        opened = self._open(value)
        self._seen[id(value)] = value, opened[0]
        return opened

    def _open(self, value: Any) -> _Opened:
        """Return the digest of an object itself, and the objects within it that still need to be read."""
        cls = type(value)
        if cls in ProxyTypes or is_ours(value):
            return 0, (), []
        if issubclass(cls, ATOMS) and cls is not bytes:
            return checksum_of_atoms((value,)) or checksum(value), (), []
        with suppress(Exception):  # a library may raise anything
            if (summary := self._summary(value)) is not None:
                self._num_uncacheable += 1
                return summary, (), []
            if not (adapter_of(cls).is_whole or is_of_library(value) or is_own_device(value)):
                if self._is_in_shared_data and not is_data(value):
                    return self._cache.once(value, ("opened", bool(self._summarized)), self._open_by_type)
                return self._open_by_type(value)
            return 0, (), []
        self._cache.unreadable.append(cls)
        return 0, (), []

    def _open_by_type(self, value: Any) -> _Opened:
        cls, adapter = type(value), adapter_of(type(value))
        if COMPARED_BY and self._version > 2 and (base := next(filter(COMPARED_BY.get, cls.__mro__), None)):
            return checksum(cls.__name__), (), [COMPARED_BY[base](value)]
        if self._version > 4 and (form := normal_form_of(cls)):
            value = self._cache.once(value, "normal", form.of)
        if adapter.is_given:
            kind = kind_of(value)
            if kind is None and adapter.named_state:
                return 0, (), [adapter.named_state(value)]
        elif is_data(value):
            self._num_uncacheable += is_on_disk(value)
            digest, rest = self._cached(value, self._read_data)
            if isinstance(value, np.ndarray):  # a view is digested without the rest of its base array
                return digest, list(named(array_attributes(value))), rest
            return digest, list((adapter.kind or Kind()).parts(value)), rest
        elif isinstance(value, _BUFFERS):
            return self._of_numbers(np.asarray(memoryview(value))), (), []
        elif isinstance(value, set | frozenset):
            return self._open_set(value)
        elif is_of_program(cls.__module__) and builtin_type(cls) is object:
            kind = OBJECT  # read the attributes, because the class's own pickling might load lazy data
        else:
            kind = kind_of(value)
        if kind is None or kind is REDUCED:
            if opened := _open_as_pickle(value, self._filter_noise, splits_counters=not self._is_complete):
                return opened
            if not (shows_progress(value) or can_be_pickled(value)):
                self._cache.unreadable.append(cls)
            return OPAQUE.content(value), (), []
        if kind is OBJECT:
            if is_foreign_compiled(cls):
                self._cache.unreadable.append(cls)
            return 1, list(named(self._filter_noise(value, lasting_attributes(value)))), []
        if isinstance(value, _CONTAINERS) and not kind.is_given:
            if len(value) > MOST_ITEMS:
                self._is_in_shared_data |= self._cache.has(value, bool(self._summarized))
                digest, rest = self._cached(value, self._read_items)
                if not rest or len(value) > _MAX_NAMED_ITEMS:
                    return digest, list(named(lasting_attributes(value))), rest
            if kind is DICT:
                return 2, list(_items_and_keys(value)), []
        parts = [(label, part) for label, part in kind.parts(value) if not issubclass(type(part), ATOMS)]
        digest = checksum_of_content(value, kind) ^ len(parts)
        if self._version > 1:
            digest = checksum_of_atoms((cls.__name__, digest))
        return digest, parts, []

    def _filter_noise(self, value: object, state: Any) -> Any:
        """Return the attributes or the pickled state of an object, without the noise if this reader skips it."""
        items = state if type(state) is dict else dict(enumerate(state)) if type(state) is tuple else {}
        if not (self._is_complete and any(map(_is_noise, items.values())) and is_internal_to_library(value, False)):
            return state
        self._cache.without_noise = self._cache.without_noise or Cache()
        return {key: item for key, item in items.items() if not _is_noise(item)} if self._skips_noise else state

    def _open_set(self, value: Collection[object]) -> _Opened:
        if digest := checksum_of_atoms(value):
            return digest, (), []
        # The order of a set differs between processes, so sort the elements by their shallow digests. Elements with
        # equal shallow digests have no defined order, and are not read further.
        digests = [self.shallow(element) for element in value]
        counts, elements = Counter(digests), dict(zip(digests, value, strict=True))
        digests.sort()
        return checksum_of_atoms(digests), (), [elements[digest] for digest in digests if counts[digest] == 1]

    def _cached(self, value: object, read: Callable[[Any], _Digested]) -> _Digested:
        return self._cache.once(value, bool(self._summarized), read)

    def _read_items(self, value: Any) -> tuple[int, list[object]]:
        items = _items_of(value)
        if not self._is_complete and len(value) > MAX_ITEMS:
            stride = stride_of(len(value), SAMPLE)
            items = value[::stride] if type(value) in (list, tuple, np.ndarray) else islice(items, 0, None, stride)
        digest, rest = checksum_of_items(items, self._summarized)
        return digest ^ len(value), rest

    def _read_data(self, value: Any) -> tuple[int, list[object]]:
        if isinstance(value, np.ndarray):
            plain = np.asarray(value)
            if self._version > 4 and plain.dtype.hasobject and (vast := underlying(plain))[1]:
                return checksum(vast[1]), [vast[0]]
            if plain.dtype.names:  # the padding between fields has no value
                return checksum(plain.dtype.names), [plain[name] for name in plain.dtype.names]
            return self._read_items(plain.reshape(-1)) if plain.dtype.hasobject else (self._of_numbers(plain), [])
        adapter = adapter_of(type(value))
        if adapter.data_parts is not None:
            return checksum_of_items(adapter.data_parts(value), ())
        if (memory := (adapter.kind or Kind()).memory(value)) is not None:
            return self._of_numbers(memory.array), []
        if not self._is_complete and size_of_data(value) > MAX_BYTES and hasattr(value, "reshape"):  # on a device
            flat = value.reshape(-1)
            value = flat[:: stride_of(len(flat), SAMPLE)]
        return checksum_of_data(value), []

    def _of_numbers(self, numbers: NDArray[Any]) -> int:
        if (file := mapped_file(numbers)) is not None:
            file = (without_scratch(file[0]), file[1]) if self._version > 2 else file
            return checksum((file, numbers.shape, numbers.strides, numbers.dtype.str))
        numbers, place = underlying(numbers) if self._version > 4 else (numbers, None)
        digest = xxhash.xxh3_64(f"{place or numbers.shape}{numbers.dtype.str}".encode())
        if not self._is_complete and numbers.nbytes > MAX_BYTES:
            numbers = some_of(numbers, SAMPLE)
        if numbers.dtype.char in "gG":  # a long double has padding bytes of any value
            rounded = numbers.astype(complex)
            numbers = np.stack([rounded, (numbers - rounded).astype(complex)])
        if self._version > 4 or numbers.flags.forc or numbers.nbytes <= _CHUNK_BYTES:
            chunks = [numbers]
        else:  # a copy of the whole might not fit into memory
            chunks = np.array_split(numbers, min(len(numbers), numbers.nbytes // _CHUNK_BYTES))
        for chunk in chunks:
            is_by_columns = chunk.flags.fnc and self._version < 5
            if is_by_columns and self._version > 1:
                digest.update(b"by columns")
            for piece in in_rows(chunk.T if is_by_columns else chunk, 16 * _CHUNK_BYTES):
                digest.update(piece.data)
        return digest.intdigest()


def digest_in_normal_form(value: object) -> int:
    """Return one complete digest of all that a value holds, which does not depend on a `NormalForm`."""
    reader = ContentReader(complete=True, summary=lambda _: None, summarized=(), cache=Cache(), version=VERSION)
    return checksum([(path, digest) for path, _, digest in reader.by_path(value)])


def _read_record(summarized: Sequence[Collection[int]], value: object) -> _Digested:
    attributes = attributes_of(value)
    return checksum_of_items([1, *named(attributes)], summarized) if attributes else (1, [])


def _read_plain_array(array: NDArray[Any]) -> _Digested | None:
    """Read a small array of numbers that owns its memory. Return None for any other."""
    if array.base is not None or array.nbytes > _CHUNK_BYTES or not array.flags.c_contiguous:
        return None
    form = _form_of_array(array.shape, array.dtype)
    return (xxhash.xxh3_64_intdigest(form + array.tobytes()), []) if form else None


@lru_cache(4096)
def _form_of_array(shape: tuple[int, ...], dtype: np.dtype[Any]) -> bytes:
    """Return the bytes that are hashed before an array's elements, or empty bytes if the dtype has no fast path."""
    return f"{shape}{dtype.str}".encode() if dtype.kind in "biufcSU" and dtype.char not in "gG" else b""


def _is_plain_record(cls: type) -> bool:
    """Return True if `cls` is a class of the program whose instances are digested simply by all their attributes."""
    if not is_of_program(cls.__module__) or builtin_type(cls) is not object or issubclass(cls, ATOMS):
        return False
    has_cache = any(isinstance(one, cached_property) for base in cls.__mro__ for one in vars(base).values())
    return adapter_of(cls) == Adapter() and not has_cache and not any(map(COMPARED_BY.get, cls.__mro__))


def is_internal_to_library(value: object, is_holder_internal: bool) -> bool:
    """Return whether a value is a library's object, or part of one.

    `is_holder_internal` is the answer for the object that contains the value. Tensors, tables and the program's objects
    are never internal, even within a model or a data loader. Python's own types and NumPy arrays inherit the answer of
    their container; arrays do so because libraries also use them as workspace.
    """
    cls = type(value)
    if is_standard(cls) or issubclass(cls, (np.ndarray, *ATOMS, *_CONTAINERS)):
        return is_holder_internal
    if is_data(value) or (is_of_program(cls.__module__) and is_standard(builtin_type(cls))):
        return False
    # A symbolic expression has a shape too, but no elements.
    has_elements = hasattr(cls, "dtype") or "dtype" in attributes_of(value)
    is_like_array = has_elements and (hasattr(cls, "shape") or hasattr(cls, "__array__"))
    return is_holder_internal or not is_like_array


def _items_of(value: Any) -> Iterable[object]:
    """Return the items of a container or an array. The methods of a subclass are avoided: they might load data."""
    if type(value) is list:
        return value
    if isinstance(value, np.ndarray):
        return value.flat
    builtin: Any = next(cls for cls in _CONTAINERS if isinstance(value, cls))
    return dict.items(value) if builtin is dict else iter(builtin.__iter__(value))


def _items_and_keys(value: Any) -> Parts:
    """Yield the items and attributes of a dict as parts, and also each key that its item's label does not show."""
    keys = iter(DICT.content(value)[0])
    for label, part in DICT.parts(value):
        key = next(keys, None)
        yield (f"[{key!r}]" if type(key) is str else label), part
        if label.startswith("[#") and type(key) is not str and not may_be_address(key):
            yield f"{label} key", key


def _is_noise(item: object) -> bool:
    """Return whether a part of a library's object is raw memory, or lies where Linux puts the heap and mappings."""
    return (type(item) is np.ndarray and item.dtype == "S1") or (type(item) is int and 1 << 46 <= item < 1 << 48)


def _open_as_pickle(
    value: object, filter_noise: Callable[[object, Any], Any], *, splits_counters: bool
) -> _Opened | None:
    """Split an object into the parts that its ``__reduce_ex__`` returns. Return None if that refuses.

    Unlike the bytes of a pickle, these parts can be sampled, and a mapped file among them need not be read.
    """
    try:
        recipe = reduced(value)
    except Exception:  # classes refuse with errors of any type
        return None
    if isinstance(recipe, str):
        return checksum(recipe), (), []
    items = [list(iterator or ()) for iterator in recipe[3:5]]
    content, counters = [recipe[1], *(filter_noise(value, state) for state in recipe[2:3])], []
    if splits_counters and _may_have_counters(value, state := content[-1]):
        content[-1] = [one for one in state if type(one) is not int]
        counters.append(_Counters(one for one in state if type(one) is int))
    digest, rest = checksum_of_items([type(value).__name__, *content, *items], ())
    return digest, (), [*rest, *counters]


def _may_have_counters(value: object, state: object) -> bool:
    has_arrays = type(state) is tuple and any(isinstance(one, np.ndarray) for one in state)
    return has_arrays and is_internal_to_library(value, False) and not isinstance(value, Iterator)
