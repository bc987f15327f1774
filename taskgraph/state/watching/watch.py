"""Find the objects that some roots lead to, and tell later which of them have changed.

Each object becomes a `Node` with a path, such as ``self.model.layers[0]``, which is the same in each process that
builds the objects in the same way. A node's *check* covers the object itself: the bytes of an array, or which objects
a container refers to. Those objects have nodes of their own.

Values, tuples, views and bound methods get no node (`taskgraph.state.watching.roles`). Neither do the records in a long
container, which share the node of the container.

Nothing here keeps an object alive while the program runs (`taskgraph._native.state.references`).
"""

from __future__ import annotations

import io
import pickle
import sys
import threading
import types
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np
import xxhash

from taskgraph._native.state.checks import Guard, Records, SameArray, Seen, Tables, hash_memory
from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph._native.state.references import Reference, References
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
_COMPILED = Seen, SameArray, Records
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
        The check of the records that share the node, or None.
    size
        The bytes that its check reads.
    is_changed, is_unreadable
        Either ends the checks of the node.
    normal
        If the object was not in its `NormalForm` when it was armed, a digest that does not depend on that. Otherwise 0.
    """

    __slots__ = (
        "checks", "depth", "first", "holders", "in_library", "is_changed", "is_private", "is_unreadable", "kind",
        "normal", "path", "records", "reference", "root", "size", "watch",
    )  # fmt: skip

    def __init__(self, watch: ObjectWatch, path: str, value: Any, holder: Node | None, label: str) -> None:
        self.watch, self.path, self.holders = watch, path, [holder] if holder else []
        self.root: str = holder.root if holder and holder.path != TASK else path.removesuffix(kinds.BASE)
        self.depth: int = holder.depth + 1 if holder else 0
        self.in_library = self.is_private = self.is_changed = self.is_unreadable = False
        if holder and not is_of_program(type(value).__module__):
            self.in_library = holder.in_library or holder.is_of_library
            is_hidden = holder.is_of_library and (label.startswith("._") or "cache" in label)
            self.is_private = holder.is_private or is_hidden or label == _DISPATCH_CACHE
        self.checks: list[Seen | Callable[[], bool]] = []
        self.records: Records | None = None
        self.first: Any = None
        self.size = self.normal = 0
        try:
            self.kind = kind_for(value)
        except Exception:  # a library may raise anything
            self.kind, self.is_unreadable = kinds.SCRATCH, True
        self.reference = watch.references.add(value, kinds.change_of(value, self.kind))
        self.reference.label = self

    @property
    def value(self) -> Any:
        """The object, or None if it has ended."""
        return self.reference.get()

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
        if self.records:
            return self.records.digest
        if isinstance(value, np.ndarray) and value.dtype.char == "T" and self.checks:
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
            return not self.watch.references.are_same(self.first, self.public_attributes())
        return not (self.is_of_library and isinstance(self.first, Pickled)) or self.first.has_other_arrays

    def public_attributes(self) -> list[object]:
        """Return the class, and the names and values of the attributes whose changes matter."""
        is_open, attributes = not self.is_of_library, lasting_attributes(self.value).items()
        return [type(self.value), *(part for item in attributes if is_open or item[0][0] != "_" for part in item)]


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
    task
        The object from which all others are reached. Without one, the watch restores nothing: it holds its objects all
        the time, follows the attributes of those with ``__setstate__``, and ends at the limit of depth, where any other
        raises `Unkeepable`.

    Attributes
    ----------
    arrays
        The NumPy arrays and views that `add` has met, by path, until `take_arrays` is called.
    met
        The `known` objects that `add` has met. It is emptied when the program goes on.
    guard
        Returns True while no node has changed, apart from those that were already found.
    """

    def __init__(self, is_left_out: Callable[[object], bool], task: object = None) -> None:
        self._is_left_out, self._by_attributes = is_left_out, task is None
        self.nodes: dict[str, Node] = {}
        self.arrays: dict[str, Any] = {}
        self.guard = Guard()
        self.references = References(None if task is None else lambda: [{TASK: task}])
        self.references.on_end = self._note_end
        self.met: list[object] = []
        self.references.until_let_go.append(self.met)
        self._paths: dict[int, str] = {}
        self._ended: list[Node] = []
        self._known = Tables()

    @property
    def paths(self) -> dict[int, str]:
        """The path of each node by its id, and of each record that more than its holder refers to."""
        self.references.hold()
        return self._paths

    def all_paths(self) -> dict[int, str]:
        """Return `paths` with all records."""
        return {id(value): path for path, value in self.objects().items()}

    def objects(self) -> dict[str, object]:
        """Return the objects of the nodes and their records by path."""
        found = {path: node.value for path, node in self.nodes.items() if self._has_path(node)}
        for node in self.nodes.values():
            if node.records and node.checks:
                found |= {f"{node.path}#{at}": one for at, one in enumerate(node.records.all())}
        return found

    def get(self, path: str) -> object:
        """Return one item of `objects`, or None."""
        if (node := self.nodes.get(path)) is not None:
            return node.value if node.kind is not None or self._has_path(node) else None
        holder, _, number = path.rpartition("#")
        node = self.nodes.get(holder)
        is_there = node and node.records and node.checks and number.isdigit() and int(number) < node.records.count
        return node.records.all()[int(number)] if is_there else None  # type: ignore[union-attr]

    def _has_path(self, node: Node) -> bool:
        return self.paths.get(node.reference.address) is node.path

    def node_of(self, value: object) -> Node | None:
        """Return the node of an object, or of a record that has a path."""
        path = self.paths.get(id(value))
        return None if path is None else self.nodes.get(path) or self.nodes[path.rpartition("#")[0]]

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
                self.met += [value] if id(value) in known else []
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
        for node in () if self._by_attributes else added:
            # The weak references in a set have another order in each process, so snapshots have copies of them.
            if isinstance(node.value, weakref.ref) and node.holders and isinstance(node.holders[0].value, set):
                del self._paths[id(node.value)]
        return added

    def take_arrays(self) -> Iterable[tuple[str, Any]]:
        """Return the `arrays`, and forget them, since a view keeps its base alive."""
        arrays, self.arrays = self.arrays, {}
        return arrays.items()

    def _new(self, path: str, value: object, holder: Node | None, label: str, kind: Kind | None) -> Node:
        while path in self.nodes:  # a cell and its content have the same label
            path += "'"
        node = self.nodes[path] = Node(self, path, value, holder, label)
        is_plain = self._by_attributes and node.kind is kinds.REDUCED and builtin_type(type(value)) is object
        if kind or is_plain:
            node.kind, node.is_unreadable = kind or kinds.OBJECT, False
        self._paths[id(value)] = path
        return node

    def _parts(self, node: Node, known: Tables) -> Parts:
        value, kind = node.value, node.kind
        if kind is None or kind.is_given or isinstance(value, str | bytes) or checksum_of_atoms(value):
            return ()
        if type(value) in (list, dict) and len(value) >= MANY_RECORDS:
            taken = Tables(self.paths, SCRATCH_OBJECTS, known)
            records = Records(node.reference, node.path, taken, self._paths, form_of_class)
            node.records, node.reference.has_records = records if records.count else None, True
            return [(f"[#{at}]", one) for at, one in enumerate(records.others)]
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
        checks = [check for node in self.nodes.values() for check in node.checks]
        has_calls = not all(type(check) in _COMPILED for check in checks)  # these expect their objects to exist
        self.guard.reset([self._has_all] * has_calls + checks)

    def _has_all(self) -> bool:
        self.references.hold()
        return not self._ended

    @property
    def cost(self) -> int:
        """How long `guard` takes, as the number of bytes that could be hashed meanwhile."""
        checked = (node for node in self.nodes.values() if node.checks)
        return sum(node.size + (0 if isinstance(node.checks[0], _COMPILED) else _CALL_BYTES) for node in checked)

    def changed(self) -> list[Node]:
        """Return the nodes whose checks fail."""
        self.references.hold()
        return [] if self.guard() else [node for node in self.nodes.values() if not Guard(node.checks)()]

    def stop(self, node: Node) -> None:
        """End the checks of a node that has changed. Its records, and an object without a kind, lose their paths."""
        node.is_changed, node.checks, node.first = True, [], None
        if node.records:
            node.records.forget()
        if node.kind is None and self._has_path(node):
            del self._paths[node.reference.address]

    def _note_end(self, reference: Reference) -> None:
        if (node := reference.label) is not None:
            self._ended.append(node)
            node.kind = None
            self.stop(node)

    def take_ended(self) -> list[Node]:
        """Forget the nodes whose objects the program has dropped, and return them."""
        self.references.hold()
        ended, self._ended = self._ended, []
        for node in ended:
            del self.nodes[node.path]
        return ended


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
    value, kind, cls, references = node.value, node.kind, type(node.value), node.watch.references
    if form := normal_form_of(cls):
        node.normal = 0 if (normal := form.of(value)) is value else digest_in_normal_form(normal)
    if node.records:
        node.checks, node.size = [node.records], 128 * node.records.count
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
        node.checks, node.size = [SameArray(node.reference, True, digest)], value.nbytes
        node.checks += [_parts_live(node)] if value.dtype.hasobject else []
        if cls is not np.ndarray and not isinstance(value, np.memmap):
            node.checks.append(Pickled(lambda: list(kind.parts(node.value)), paths))
    elif kind is not None and kind.is_tensor:
        node.first, node.size = _read_tensor(kind, value), kinds.size_of_data(value)
        node.checks = [lambda: bool(_read_tensor(kind, node.value) == node.first), _parts_live(node)]
    elif kind is not None and (kind.items(value) is not None or cls in (types.FunctionType, types.CellType)):
        node.first = references.frozen(node.public_attributes()) if kind is kinds.OBJECT else None
        items = value if isinstance(value, dict | list | set) else attributes_of(value)
        node.checks, node.size = [Seen(node.reference)], 64 + 16 * len(items)
    elif kinds.is_data(value):
        node.first, node.size = checksum_of_data(value), kinds.size_of_data(value)
        node.checks = [lambda: bool(checksum_of_data(node.value) == node.first)]
    else:
        check = Pickled(partial(_content, node), paths)
        node.first = references.frozen(node.public_attributes()) if kind is kinds.OBJECT else check
        node.checks, node.size = [check], check.size
        if not check():  # each pickle differs, so the object counts as changed, and its changes prove nothing
            node.checks, node.is_private = [bool], True


def _is_open(value: object) -> bool:
    """Return whether a program may keep state in an object that mostly only refers to others."""
    return isinstance(value, types.FunctionType | threading.local)


def _parts_live(node: Node) -> Callable[[], bool]:
    """Return the check that completes one which compares the addresses of an object's parts."""
    references, parts = node.watch.references, node.kind.parts(node.value) if node.kind else ()
    return partial(references.are_alive, references.frozen(part for _, part in parts))


def _content(node: Node) -> object:
    return node.value if node.kind is None else node.kind.borrow(node.value)


def _read_tensor(kind: Kind, tensor: Any) -> tuple[object, ...]:
    memory = kind.memory(tensor)
    data = checksum_of_data(tensor) if memory is None else hash_memory(memory.array)
    parts = [id(part) for _, part in kind.parts(tensor)] + [id(table) for _, table, _ in kind.hooks(tensor)]
    return tuple(tensor.shape), str(tensor.dtype), data, tensor.requires_grad, parts
