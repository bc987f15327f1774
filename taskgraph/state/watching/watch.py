"""Find the objects that some roots lead to, and tell later which of them have changed.

Each object becomes a `Node` with a path, such as ``self.model.layers[0]``, which is the same in each process that
builds the objects in the same way. A node's *check* covers the object itself: the bytes of an array, or which objects
a container refers to. Those objects have nodes of their own.

Values, tuples, views and bound methods get no node (`taskgraph.state.watching.roles`). Neither do the records in a long
container, which share the node of the container.
"""

from __future__ import annotations

import io
import pickle
import sys
import threading
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import xxhash

from taskgraph._native.state.checks import Guard, SameArray, Tables, hash_memory, records_in
from taskgraph._native.state.objects import Seen, checksum_of_atoms
from taskgraph.core.system.origin import ORIGINALS, is_of_library, is_of_program, is_standard
from taskgraph.limits import DEEPEST_STATE
from taskgraph.state.comparing.contents import digest_in_normal_form
from taskgraph.state.finding.digest import checksum, checksum_of_content, checksum_of_data
from taskgraph.state.finding.walk import keys_of, shortened, too_deep
from taskgraph.state.objects import kinds
from taskgraph.state.objects.packed import LARGE
from taskgraph.state.objects.records import form_of_class
from taskgraph.state.objects.views import base_of
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of, normal_form_of
from taskgraph.state.registry.attributes import attributes_of, builtin_type, is_dead_proxy, lasting_attributes
from taskgraph.state.registry.kind import Kind, Parts
from taskgraph.state.saving.pickling import NO_TASK, StatePickler
from taskgraph.state.watching.roles import is_handle, is_transparent, is_value, kind_for

TASK = "self"
"""The path of a task. Each of its attributes counts as a root."""
MANY_RECORDS = 1000
"""A list or a dictionary of this many items shares its node with its records."""
_CALL_BYTES = 64 << 10
"""A check that runs Python takes about as long as hashing this many bytes."""
_DISPATCH_CACHE = "['_clear_cache']"
"""The item of a function's ``__dict__`` that leads to the cache of `functools.singledispatch`."""
_UNCHANGING = kinds.SCRATCH, kinds.TUPLE, kinds.CALLER


class Node:
    """One object.

    Attributes
    ----------
    kind
        How it is restored in place. None: it can only be replaced by a copy.
    root
        The path of the root through which it was found.
    holders
        The nodes that refer to it or to its records.
    in_library, is_private
        Whether it is part of a library's object, and whether the library has named it as private or as a cache.
    records
        The records that share the node.
    size
        The bytes that its check reads.
    is_changed, is_unreadable
        Either ends the checks of the node.
    normal
        If the object was not in its `NormalForm` when it was armed, a digest that does not depend on that. Otherwise 0.
    """

    __slots__ = (
        "checks", "depth", "first", "holders", "in_library", "is_changed", "is_private", "is_unreadable", "kind",
        "normal", "path", "records", "root", "size", "value", "watch",
    )  # fmt: skip

    def __init__(self, watch: ObjectWatch, path: str, value: Any, holder: Node | None, label: str) -> None:
        self.watch, self.path, self.value, self.holders = watch, path, value, [holder] if holder else []
        self.root: str = holder.root if holder and holder.path != TASK else path.removesuffix(kinds.BASE)
        self.depth: int = holder.depth + 1 if holder else 0
        self.in_library = self.is_private = self.is_changed = self.is_unreadable = False
        if holder and not is_of_program(type(value).__module__):
            self.in_library = holder.in_library or holder.is_of_library
            is_hidden = holder.is_of_library and (label.startswith("._") or "cache" in label)
            self.is_private = holder.is_private or is_hidden or label == _DISPATCH_CACHE
        self.checks: list[Seen | Callable[[], bool]] = []
        self.records: list[object] = []
        self.first: Any = None
        self.size = self.normal = 0
        try:
            self.kind = kind_for(value)
        except Exception:  # a library may raise anything
            self.kind, self.is_unreadable = kinds.SCRATCH, True

    @property
    def is_of_library(self) -> bool:
        """Whether the object itself is an instance of a library's class, other than an array or a table."""
        cls = type(self.value)
        return not (is_standard(cls) or is_of_program(cls.__module__) or self.is_data)

    @property
    def is_data(self) -> bool:
        """Whether the object is an array, a tensor or a table."""
        return kinds.is_data(self.value) or hasattr(type(self.value), "__dlpack__")

    @property
    def has_memory(self) -> bool:
        """Whether the object is an array or a tensor, whose memory other objects may share."""
        return type(self.value) is np.ndarray or (self.kind is not None and self.kind.is_tensor)

    def digest(self) -> int:
        """Return a checksum of the unchanged object that is the same in all processes.

        It leaves out the internals of libraries, which contain addresses, padding and timings.
        """
        value, kind = self.value, self.kind
        if self.records or (isinstance(value, np.ndarray) and value.dtype.char == "T" and self.checks):
            return int(self.first)
        if isinstance(value, np.ndarray) and self.checks and isinstance(check := self.checks[0], SameArray):
            is_plain = not (self.is_private or value.dtype.hasobject or value.dtype.char in "gG")
            return checksum((value.shape, value.dtype.str, check.digest)) if is_plain else 0
        if kind is not None and kind.is_tensor:
            return checksum(self.first[:3])
        if self.is_data:
            return checksum_of_data(value) if kinds.is_data(value) else checksum(np.asarray(value))
        if kind is None or kind is kinds.REDUCED:
            return self.first.of_floats if isinstance(self.first, Pickled) else 0
        if self.in_library or self.is_of_library or kind.is_given:
            return 0
        return checksum(value) if isinstance(value, str | bytes) else checksum_of_content(value, kind)

    def matters(self) -> bool:
        """Return whether a change of the object is more than a library's or a property's cache being filled."""
        kind = self.kind
        if id(self.value) in SCRATCH_OBJECTS or hasattr(self.value, "cache_info"):
            return False
        if any(one.normal and one.normal == digest_in_normal_form(one.value) for one in (self, *self.holders[:1])):
            return False
        if kind is not None and (kind.is_tensor or kind.is_generator or kind.is_given):
            return True
        if self.is_private:
            return False
        if kind is kinds.OBJECT:
            now = self.public_attributes()
            return list(now) != list(self.first) or any(now[name] is not self.first[name] for name in now)
        return not (self.is_of_library and isinstance(self.first, Pickled)) or self.first.has_other_arrays

    def public_attributes(self) -> dict[str, object]:
        """Return the attributes whose changes matter."""
        is_open = not self.is_of_library
        found = {name: one for name, one in lasting_attributes(self.value).items() if is_open or name[0] != "_"}
        return found | {"__class__": type(self.value)}


class Pickled:
    """The check of an object that shows its state only in a pickle. Equal pickles prove equal states.

    Attributes
    ----------
    of_floats
        A checksum of the large arrays of floating-point numbers in the pickle.
    has_other_arrays
        Whether the last call has found that its arrays have changed.
    """

    def __init__(self, read: Callable[[], object], paths: Tables) -> None:
        self._read, self._paths = read, paths
        pickled, arrays = self._pickle()
        self._first = xxhash.xxh3_128_intdigest(pickled), list(map(hash_memory, arrays))
        self.size = len(pickled) + sum(one.nbytes for one in arrays)
        floats = (one.dtype.char in "efdFD" and one.nbytes >= LARGE for one in arrays)
        self.of_floats = sum(digest for digest, counts in zip(self._first[1], floats, strict=True) if counts)
        self.has_other_arrays = False

    def __call__(self) -> bool:
        """Return whether the pickle is the same."""
        try:
            pickled, arrays = self._pickle()
        except Exception:  # such as an array that was donated to a compiled function
            return False
        self.has_other_arrays = list(map(hash_memory, arrays)) != self._first[1]
        return not self.has_other_arrays and xxhash.xxh3_128_intdigest(pickled) == self._first[0]

    def _pickle(self) -> tuple[bytes, list[Any]]:
        value, buffers = self._read(), list[pickle.PickleBuffer]()
        try:
            _ByPath(stream := io.BytesIO(), self._paths, value, buffers.append).dump(value)
        except Exception:
            paths: Any = _OtherPaths(self._paths, id(value))
            StatePickler(stream := io.BytesIO(), paths, NO_TASK, None, is_state=True).dump(value)
            return stream.getvalue(), []
        return stream.getvalue(), list(map(_as_array, buffers))


class _OtherPaths:
    """The paths of all objects but one, as far as a `StatePickler` reads them."""

    def __init__(self, paths: Tables, left_out: int) -> None:
        self._paths, self._left_out = paths, left_out

    def get(self, key: int) -> object:
        return None if key == self._left_out else self._paths.get(key)

    def __contains__(self, key: int) -> bool:
        return self.get(key) is not None


def _as_array(buffer: pickle.PickleBuffer) -> Any:
    try:
        return np.asarray(buffer)
    except (ValueError, NotImplementedError):  # NumPy cannot read the format of each of its own types
        return np.frombuffer(buffer.raw(), np.uint8)


class _ByPath(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, paths: Tables, root: object, on_buffer: Callable[[Any], object]) -> None:
        super().__init__(stream, 5, buffer_callback=on_buffer)
        self._paths, self._root = paths, root

    def reducer_override(self, value: Any) -> Any:
        if value is not self._root and (path := self._paths.get(id(value))) is not None:
            return str, (path,)
        return (str, ()) if is_handle(value) else NotImplemented


class ObjectWatch:
    """The nodes of the objects that are not `known` elsewhere.

    Parameters
    ----------
    is_left_out
        Returns True for further objects that get no node.
    by_attributes
        Whether to follow the attributes of objects with ``__setstate__``, for a watch that restores nothing. Such a
        watch also ends at the limit of depth, where any other raises `Unkeepable`.

    Attributes
    ----------
    paths, objects
        The path of each node and record by its id, and the reverse.
    arrays
        The NumPy arrays and views that `add` has met, by path, until `take_arrays` is called.
    guard
        Returns True while no node has changed, apart from those that were already found.
    """

    def __init__(self, is_left_out: Callable[[object], bool], *, by_attributes: bool = False) -> None:
        self._is_left_out, self._by_attributes = is_left_out, by_attributes
        self.nodes: dict[str, Node] = {}
        self.paths: dict[int, str] = {}
        self.objects: dict[str, object] = {}
        self.arrays: dict[str, Any] = {}
        self.guard = Guard()
        self._by_id: dict[int, Node] = {}
        self._known = Tables()

    def node_of(self, value: object) -> Node | None:
        """Return the node of an object or of a record."""
        return self._by_id.get(id(value))

    def add(self, roots: Mapping[str, object], known: Tables, *, kind: Kind | None = None) -> list[Node]:
        """Add the nodes for some roots, breadth first, and return them. With `kind`, that is the roots' kind."""
        todo = deque[tuple[str, Any, Node | None, str]]((path, one, None, "") for path, one in roots.items())
        passed: dict[tuple[int, int], object] = {}  # holds the objects, so that their ids are not reused
        added, self._known = [], known
        while todo:
            path, value, holder, label = todo.popleft()
            if is_value(value := ORIGINALS.get(value, value) if type(value) is types.FunctionType else value):
                continue
            if issubclass(type(value), np.ndarray) and not path.endswith(kinds.BASE):
                self.arrays[path] = value
            if (node := self.node_of(value)) is not None:
                node.holders += [holder] if holder and (node.kind in (None, kinds.TUPLE) or node.records) else []
            elif id(value) in known or (self._is_left_out(value) and not (kind and holder is None)):
                continue
            elif not is_transparent(value):
                added.append(node := self._new(path, value, holder, label, None if holder else kind))
                if node.depth > DEEPEST_STATE and self._by_attributes:
                    continue
                if node.depth > DEEPEST_STATE:
                    raise too_deep(node.root)
                start = shortened(node.path)
                todo += ((start + label, part, node, label) for label, part in self._parts(node, known))
            elif (id(value), id(holder)) not in passed:
                passed[id(value), id(holder)] = value
                todo += ((shortened(path) + inner, part, holder, label) for inner, part in _within(value))
        return added

    def take_arrays(self) -> Iterable[tuple[str, Any]]:
        """Return the `arrays`, and forget them, since a view keeps its base alive."""
        arrays, self.arrays = self.arrays, {}
        return arrays.items()

    def _new(self, path: str, value: object, holder: Node | None, label: str, kind: Kind | None) -> Node:
        while path in self.nodes:  # a cell and its content have the same label
            path += "'"
        node = self.nodes[path] = self._by_id[id(value)] = Node(self, path, value, holder, label)
        is_plain = self._by_attributes and node.kind is kinds.REDUCED and builtin_type(type(value)) is object
        if kind or is_plain:
            node.kind, node.is_unreadable = kind or kinds.OBJECT, False
        self.paths[id(value)], self.objects[path] = path, value
        return node

    def _parts(self, node: Node, known: Tables) -> Parts:
        value, kind = node.value, node.kind
        if kind is None or kind.is_given or isinstance(value, str | bytes) or checksum_of_atoms(value):
            return ()
        if type(value) in (list, dict) and len(value) >= MANY_RECORDS:
            taken = Tables(self.paths, SCRATCH_OBJECTS, known)
            node.records, seens, others, node.first = records_in(value, taken, form_of_class)
            node.checks += seens if node.records else ()
            self._by_id.update(dict.fromkeys(ids := list(map(id, node.records)), node))
            self.paths.update(zip(ids, paths := list(_paths_of_records(node)), strict=True))
            self.objects.update(zip(paths, node.records, strict=True))
            return [(f"[#{at}]", one) for at, one in enumerate(others)]
        try:
            return _parts_of(value, kind)
        except Exception:  # a library may raise anything
            node.kind, node.is_unreadable = kinds.SCRATCH, True
            return ()

    def arm(self, nodes: Iterable[Node], digest_of: Callable[[Node], int | None] | None = None) -> None:
        """Take the present content of some nodes as the one to compare with.

        `digest_of` returns the hash of an array if another watch has it already.
        """
        paths = Tables(self.paths, self._known)
        for node in nodes:
            try:
                _arm(node, paths, digest_of and digest_of(node))
            except Exception:  # a library may raise anything
                node.kind, node.is_unreadable, node.checks = kinds.SCRATCH, True, []
        self.update_guard()

    def update_guard(self) -> None:
        """Let `guard` cover the checks that the nodes have now."""
        self.guard.reset([check for node in self.nodes.values() for check in node.checks])

    @property
    def cost(self) -> int:
        """How long `guard` takes, as the number of bytes that could be hashed meanwhile."""
        checked = (node for node in self.nodes.values() if node.checks)
        return sum(node.size + (0 if isinstance(node.checks[0], Seen | SameArray) else _CALL_BYTES) for node in checked)

    def changed(self) -> list[Node]:
        """Return the nodes whose checks fail."""
        return [] if self.guard() else [node for node in self.nodes.values() if not Guard(node.checks)()]

    def stop(self, node: Node) -> None:
        """End the checks of a node that has changed. Its records, and an object without a kind, lose their paths."""
        node.is_changed, node.checks, node.first = True, [], None
        for path, record in zip(_paths_of_records(node), node.records, strict=True):
            if self.objects.pop(path, None) is not None:
                del self.paths[id(record)], self._by_id[id(record)]
        node.records = [None] * bool(node.records)
        if node.kind is None:
            self.paths.pop(id(node.value), None)
            self.objects.pop(node.path, None)

    def unreferenced(self) -> list[Node]:
        """Return the nodes whose objects only this watch keeps alive."""
        return [node for node in self.nodes.values() if sys.getrefcount(node.value) <= self._references(node)]

    def _references(self, node: Node) -> int:
        """Count those of the node, of `objects`, of a check, and of the caller's argument."""
        return _UNUSED + (node.path in self.objects) + (bool(node.checks) and isinstance(node.checks[0], _HOLDING))

    def release(self, node: Node) -> None:
        """Forget a node, so that its object can be freed."""
        node.kind = None
        self.stop(node)
        del self.nodes[node.path], self._by_id[id(node.value)]
        node.value = None


_HOLDING = Seen, SameArray
_UNUSED = (lambda node: sys.getrefcount(node.value))(types.SimpleNamespace(value=[]))


def _paths_of_records(node: Node) -> Iterator[str]:
    return map(f"{node.path.replace('%', '%%')}#%d".__mod__, range(len(node.records)))


def _within(value: Any) -> Parts:
    if isinstance(value, np.ndarray):
        return [(kinds.BASE, base_of(value))]
    if isinstance(value, frozenset):
        return keys_of(set(value))
    return kinds.TUPLE.parts(value) if isinstance(value, tuple) else kinds.METHOD.parts(value)


def _parts_of(value: Any, kind: Kind) -> list[tuple[str, object]]:
    parts = [(label, part) for label, part in kind.parts(value) if not is_dead_proxy(part)]
    if is_of_library(value):  # its closure has the library's caches, and perhaps a function that it wraps
        cells = ((label, getattr(one, "cell_contents", one)) for label, one in parts if one != types.CellType())
        return [(label, one) for label, one in cells if isinstance(one, types.FunctionType)]
    if not kind.has_attributes and type(value).__dictoffset__:
        parts.append((".__dict__", vars(value)))
    parts += [(f".{name}", table) for name, table, _ in kind.hooks(value)]
    return parts + keys_of(value) if isinstance(value, dict | set) else parts


def _arm(node: Node, paths: Tables, digest: int | None) -> None:
    value, kind, cls = node.value, node.kind, type(node.value)
    if form := normal_form_of(cls):
        node.normal = 0 if (normal := form.of(value)) is value else digest_in_normal_form(normal)
    if node.records:
        node.size = 128 * len(node.records)
    elif (
        kind in _UNCHANGING
        or type(kind) is Kind
        or is_of_library(value)
        or (kind is not None and kind.is_fixed and not _is_open(value))
    ):
        node.size = sys.getsizeof(value) if kind is kinds.TUPLE else 0
    elif adapter_of(cls).is_constant:
        node.size = getattr(value, "nbytes", 0)
    elif isinstance(value, np.ndarray) and value.dtype.char == "T":  # its memory has only the places of long texts
        node.first, node.size = checksum(value.tolist()), value.nbytes
        node.checks = [lambda: bool(checksum(node.value.tolist()) == node.first)]
    elif kind is not None and isinstance(value, np.ndarray) and not kind.is_given:
        node.checks, node.size = [SameArray(value, True, digest)], value.nbytes
        node.first = value.copy() if value.dtype.hasobject else None  # keeps the items alive
        if cls is not np.ndarray and not isinstance(value, np.memmap):
            node.checks.append(Pickled(lambda: list(kind.parts(node.value)), paths))
    elif kind is not None and kind.is_tensor:
        node.first, node.size = _read_tensor(kind, value), kinds.size_of_data(value)
        node.checks = [lambda: bool(_read_tensor(kind, node.value) == node.first)]
    elif kind is not None and (kind.items(value) is not None or cls in (types.FunctionType, types.CellType)):
        is_object = kind is kinds.OBJECT
        # `first` also keeps the values of slots and of a cell alive, of which a `Seen` has only the addresses.
        node.first = _Attributes(node) if is_object else kind.content(value) if cls is types.CellType else None
        items = value if isinstance(value, dict | list | set) else attributes_of(value)
        node.checks, node.size = [Seen(value)], 64 + 16 * len(items)
    elif kinds.is_data(value):
        node.first, node.size = checksum_of_data(value), kinds.size_of_data(value)
        node.checks = [lambda: bool(checksum_of_data(node.value) == node.first)]
    else:
        check = Pickled(partial(_content, node), paths)
        node.first = _Attributes(node) if kind is kinds.OBJECT else check
        node.checks, node.size = [check], check.size
        if not check():  # each pickle differs, so the object counts as changed, and its changes prove nothing
            node.checks, node.is_private = [bool], True


def _is_open(value: object) -> bool:
    """Return whether a program may keep state in an object that mostly only refers to others."""
    return isinstance(value, types.FunctionType | threading.local)


class _Attributes(dict[str, object]):
    def __init__(self, node: Node) -> None:
        super().__init__(node.public_attributes())
        self.all = None if type(node.value).__dictoffset__ else attributes_of(node.value)


def _content(node: Node) -> object:
    return node.value if node.kind is None else node.kind.borrow(node.value)


def _read_tensor(kind: Kind, tensor: Any) -> tuple[object, ...]:
    memory = kind.memory(tensor)
    data = checksum_of_data(tensor) if memory is None else hash_memory(memory.array)
    parts = [id(part) for _, part in kind.parts(tensor)] + [id(table) for _, table, _ in kind.hooks(tensor)]
    return tuple(tensor.shape), str(tensor.dtype), data, tensor.requires_grad, parts
