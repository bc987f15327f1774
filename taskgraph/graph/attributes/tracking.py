"""Follow the objects of one task: which `init` has built, which of them have changed, and which are gone."""

from __future__ import annotations

import re
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import CellType
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph._native.state.checks import Tables
from taskgraph._native.state.objects import integers_above
from taskgraph.core.tasks.framework import Framework, Saved
from taskgraph.core.tasks.task import Task
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.garbage import without_collections
from taskgraph.graph.attributes import pickles
from taskgraph.graph.attributes.channels import reduce_kept
from taskgraph.graph.attributes.merge import Named, is_of_process, named_in, with_named
from taskgraph.graph.attributes.process import ProcessState
from taskgraph.graph.replicated import replicated_of
from taskgraph.graph.wording import OF_GRAPHS
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.owners import Owners
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.objects import files, finalizers, kinds
from taskgraph.state.objects.packed import Packed
from taskgraph.state.objects.views import in_rows
from taskgraph.state.probes.trial_copies import ADAPTER_REMEDY, why_unrestorable
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.state.registry.attributes import attributes_of
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.words import WORDS
from taskgraph.state.source.globals import Globals, Way
from taskgraph.state.watching.roles import is_handle, is_value
from taskgraph.state.watching.watch import TASK, Node, ObjectWatch

SMALL_OBJECT, START_BYTES = 16 << 10, 32 << 10
"""The start has objects of up to `SMALL_OBJECT` bytes, and up to `START_BYTES` of data and as many of containers."""

GONE = object()
"""Stands for a value of an attribute or an item that is not saved: a text of the process, or an epoch's handle."""

Content = tuple[Any, type | None, Any]
"""The content of an object, its class if an epoch has assigned that, and its hooks if it is a tensor."""


class TaskObjects:
    """The objects that a task holds when its `init` returns.

    Parameters
    ----------
    state
        What `Framework._close_init` has returned.
    is_repeatable
        Returns False if `init` is known to build other values each time.

    Attributes
    ----------
    views
        The protected arrays, by name.
    given, attribute_of
        The other objects that were passed to `protect`, until the task first runs, and their attributes, by name.
    forced
        The nodes that each snapshot has: those that are protected, or that `init` is known not to reproduce.
    changed, dropped
        The nodes that epochs have changed, by path, and the paths of those that nothing refers to any more.
    digests, totals
        The digest of each node that snapshots leave out, and their sum for each attribute.
    unreadable
        The nodes that no snapshot can hold.
    texts
        The values of this process that `init` has assigned, such as a token or an id, by path and name. No snapshot
        has them.
    covered
        The paths of the attributes that a ``save`` function may look after.
    """

    def __init__(
        self,
        task: Task,
        framework: Framework,
        state: Mapping[str, NDArray[Any] | Saved],
        process: ProcessState,
        is_repeatable: Callable[[Collection[Node]], bool],
    ) -> None:
        self.task, self.id, self.framework, self.process = task, framework.task_id, framework, process
        self.views = {name: view for name, view in state.items() if not isinstance(view, Saved)}
        self.driver, self.replicated = process.driver_for(type(task)), replicated_of(framework)
        self.given, self.attribute_of = framework._take_objects(), framework._attribute_names()
        self.other_names = state.keys() | framework._replicated_states.keys()
        self.changed: dict[str, Node] = {}
        self.dropped: list[str] = []
        self.digests: dict[Node, int] = {}
        self.totals: dict[str, int] = {}
        self.covered: set[str] = set()
        self._first_finalizer = finalizers.next_number()
        self.texts: dict[tuple[str, object], object] = {}
        with self.working():
            self._find_nodes(is_repeatable)
            self._report_unreadable([one for one in state.values() if isinstance(one, Saved)])

    def _find_nodes(self, is_repeatable: Callable[[Collection[Node]], bool]) -> None:
        process, borrowed = self.process, self.borrowed_paths()
        watch = self.watch = ObjectWatch(lambda value: issubclass(type(value), Task), self.task)
        watch.references.until_let_go.append(self.given)
        forced = watch.add(self.given, Tables(borrowed, self.driver.of_process))
        self.roots = {name: node for name, one in self.given.items() if (node := watch.node_of(one))}
        self.tuples = {name: one for name, one in self.given.items() if isinstance(one, tuple)}
        self._self, *others = watch.add({TASK: self.task}, Tables(borrowed, self.driver.paths), kind=kinds.OBJECT)
        for one in self.replicated:
            one.note_held(watch.met)
        self.protected_paths = [node.path for node in forced]
        self.classes = {node.path: type(node.value) for node in watch.nodes.values() if node.kind is kinds.OBJECT}
        process.add(self, self.id, watch.nodes.values(), lambda: [*watch.paths, *self.borrowed_paths()])
        watch.arm(watch.nodes.values(), process.known_hash)
        watch.references.place_new()
        for name, node in self.roots.items():
            _refuse_if_unsaveable(name, node)
        for node in others:
            if process.is_spoiled(node.value):
                raise self._shared_error(node, "an earlier copy of a task")
        self.is_repeatable = is_repeatable(others)
        if not self.is_repeatable:
            forced += filter(self.is_own, others)
        self.forced = [node for node in forced if node.checks or is_replaced(node)]
        for node in [node for node in self.forced if is_replaced(node) or node.records]:
            if self.is_own(node) and (node.holders or node.records):
                self.mark(node)
        watch.update_guard()
        of_driver = (node for node in self.forced if id(node.value) in self.driver.paths)
        self.of_driver = [(node.value, node.kind, node.kind.content(node.value)) for node in of_driver if node.kind]

    def _report_unreadable(self, saved: Sequence[Saved]) -> None:
        if functions := [function for one in saved for function in (one.save, one.load)]:
            self.driver.exempt(functions)
            self.covered = _attributes_used_by(functions, self.task)
        self.unreadable = [
            one for one in self.watch.nodes.values() if one.is_unreadable and one.root not in self.covered
        ]
        for node in self.unreadable:
            self.process.on_unreadable(self.id, self.shown(node.path), type(node.value))
        for node in self.watch.nodes.values():
            if node.kind is None and node.root not in self.covered:
                self._try_adapter(node.value, self.shown(node.path))

    def _try_adapter(self, value: object, name: str = "an object") -> None:
        if why := why_unrestorable(value):
            self.process.on_gap(Gap(f"{name} of task {self.id}", f"lost in a failure, since {why}", ADAPTER_REMEDY))

    def take_start(self) -> dict[str, Content]:
        """Return the contents of the small objects by path, and compute the digests of the others."""
        room, forced, start = Counter({True: START_BYTES, False: START_BYTES}), set(self.forced), {}
        for node in forced:
            self._note_texts(node)
        for node in self.watch.nodes.values():
            if node in forced or (node is not self._self and (_is_internal(node) or not (node.checks or node.size))):
                continue
            can_fill = not (is_replaced(node) or node.kind is kinds.REDUCED or node.records) and node.checks
            is_small = can_fill and node.size <= min(SMALL_OBJECT, room[node.is_data]) and not _is_on_device(node)
            if is_small and node is not self._self and self._needs_own_init(node):
                continue  # only this process's `init` can build it
            if node is self._self or is_small:
                room[node.is_data] -= node.size
                self._note_texts(node)
                start[node.path] = self.content(node, copies=True)
            else:
                self.digests[node] = node.digest()
        self.totals = self.sums(self.digests)
        return start

    def take_owners(self) -> Owners:
        """Describe where the arrays lie in memory, after `take_start`. The note is an owner's part of the `totals`."""
        nodes = self.watch.nodes

        def digest(path: str, array: NDArray[Any]) -> int:
            return self.digest_of_view(path, array) if self.digests.get(nodes[path]) else 0

        def note(path: str) -> tuple[str, int]:
            return nodes[path].root, self.digests.get(nodes[path], 0)

        paths = {id(node.value): path for path, node in nodes.items() if node.has_memory and node.checks}
        return Owners.of(self.watch.take_arrays(), paths.get, digest, note, self.driver.owners)

    def digest_of_view(self, owner: str, array: NDArray[Any]) -> int:
        """Return the `Node.digest` that a view of the node `owner` would have if it owned its memory, in C order."""
        node, found = self.watch.nodes.get(owner), xxhash.xxh3_128()
        if node is None or node.is_private or array.dtype.char in "gG":
            return 0
        if node.checks and array.flags.c_contiguous and array.nbytes == node.size:
            return checksum((array.shape, array.dtype.str, node.checks[0].digest))  # type: ignore[union-attr]
        for piece in in_rows(array, 4 << 20):
            found.update(piece.data)
        return checksum((array.shape, array.dtype.str, found.intdigest()))

    def _note_texts(self, node: Node) -> None:
        if _is_named(node):
            named = node.value if type(node.value) is dict else attributes_of(node.value)
            self.texts |= {(node.path, key): one for key, one in named.items() if self._is_of_process(one)}

    def _is_of_process(self, value: object) -> bool:
        return value in self.watch.paths or value in self.driver.paths if type(value) is int else is_of_process(value)

    def _needs_own_init(self, node: Node) -> bool:
        """Return whether a container has ids of objects as keys or elements, or is a set of weak references."""
        if isinstance(node.value, set) and any(isinstance(one, weakref.ref) for one in node.value):
            return True
        is_container = isinstance(node.value, dict | set | list)
        return is_container and any(map(self._is_of_process, integers_above(node.value, kinds.LOWEST_ADDRESS)))

    def sums(self, nodes: Iterable[Node]) -> dict[str, int]:
        """Return the sum of the digests of some nodes for each attribute."""
        found: dict[str, int] = {}
        for node in nodes:
            found[node.root] = found.get(node.root, 0) + self.digests[node]
        return found

    def is_own(self, node: Node) -> bool:
        """Return whether no other task of the process holds an object."""
        return len(self.process.holders(node)) == 1

    def shown(self, path: str) -> str:
        """Return a path as the program would write it. That of a protected object begins with its protected name."""
        name = re.split(r"[.\[]", path)[0]
        return f"self.{self.attribute_of[name]}{path[len(name) :]}" if name in self.attribute_of else path

    def borrowed(self) -> dict[str, object]:
        """Return the objects that other parts of a snapshot restore, by path."""
        found = {"(framework)": self.framework, "(gone)": GONE}
        found |= {f"(array) {name}": view.base for name, view in self.views.items()}
        return found | {f"(replicated) {path}": part for one in self.replicated for path, part in one.parts().items()}

    def borrowed_paths(self) -> dict[int, str]:
        """Return the paths of these objects, by id."""
        return {id(one): path for path, one in self.borrowed().items()}

    def first_settings(self) -> dict[str, Named]:
        """Return the attributes or items of the protected objects, by path. An ellipsis stands for all but settings."""
        found = {}
        for node in filter(_is_named, self.forced):
            named = node.value if type(node.value) is dict else attributes_of(node.value)
            found[node.path] = {
                key: one if _is_setting(one) and (node.path, key) not in self.texts else ...
                for key, one in named.items()
                if type(key) in (str, int)
            }
        return found

    @contextmanager
    def working(self) -> Iterator[None]:
        """Return the context in which the objects are read or written."""
        token, wording = files.THREADS_REST.set(True), WORDS.set(OF_GRAPHS)
        try:
            with without_collections():
                yield
        except Unkeepable as error:
            raise self._cannot_save(error) from error
        finally:
            files.THREADS_REST.reset(token)
            WORDS.reset(wording)

    def _cannot_save(self, error: Exception) -> UsageError:
        return UsageError(f"the state of task {self.id} cannot be saved: {error}")

    # ---- changes ----

    def look(self) -> None:
        """Find the objects that have changed since the last look. Raise `UsageError` if another task holds one."""
        with self.working():
            if ended := self.watch.take_ended():
                self._release(ended)
            if found := self.watch.changed():
                self.note_changes(found)

    def note_changes(self, nodes: Iterable[Node]) -> None:
        """Save some changed objects from now on."""
        for node in nodes:
            others = [task for task, _ in self.process.holders(node) if task != self.id]
            if others and node.checks and node.matters():
                raise self._shared_error(node, f"task {others[0]}")
            if id(node.value) in SCRATCH_OBJECTS:
                node.checks = []
            else:
                self.mark(node)
        self.watch.update_guard()

    def _shared_error(self, node: Node, other: str) -> UsageError:
        path, root = self.shown(node.path), self.shown(node.root)
        return UsageError(
            f"an epoch or an on_commit call has changed {path} of task {self.id}, which {other} holds too. The "
            "result would depend on which tasks share a process. Give each task an object of its own: create it in "
            f"init, or use copy.deepcopy. If the result does not depend on it, write tg.scratch({root}) in init"
        )

    def mark(self, first: Node) -> None:
        """Save an object from now on. If a restore replaces it by a copy, the same goes for all that hold it."""
        self.watch.references.hold()
        for node in (todo := [first]):
            if node.path in self.changed or node.reference.has_ended:
                continue
            if node.kind is kinds.TUPLE:
                node.kind = None
            todo += node.holders if node.kind is None or node.records else ()
            self.watch.stop(node)
            self.changed[node.path] = node
            self._forget_digest(node)

    def forget(self, nodes: Iterable[Node]) -> None:
        """Let some objects count as dropped, which a restore has left without a holder."""
        self.watch.references.forget([node.reference for node in nodes])
        self._release(self.watch.take_ended())

    def may_run_finalizers(self) -> bool:
        """Return whether code of the program may run when an object that epochs have made dies."""
        return self.driver.has_finalizers or bool(finalizers.pending_since(self._first_finalizer))

    def _release(self, nodes: Sequence[Node]) -> None:
        """Forget the objects that the task has dropped, such as the first ``u`` after ``self.u = f(self.u)``."""
        self.process.remove(None, nodes)
        for node in nodes:
            self.changed.pop(node.path, None)
            self.dropped.append(node.path)
            self._forget_digest(node)
        self.forced = [node for node in self.forced if node.path in self.watch.nodes]
        self.watch.update_guard()

    def _forget_digest(self, node: Node) -> None:
        if node in self.digests:
            self.totals[node.root] -= self.digests.pop(node)

    # ---- contents ----

    def content(self, node: Node, *, copies: bool = False) -> Content:
        """Return what restores an object in place. Without `copies`, it is valid only until the object changes."""
        value, kind = node.value, node.kind
        assert kind is not None
        try:
            content = kind.content(value) if copies else kind.borrow(value)
        except TaskgraphError:
            raise
        except Exception as error:
            raise Unkeepable(node.path, f"an object that cannot be read now: {error}") from error
        if _is_named(node):
            named, texts, path = named_in(kind, content) or {}, self.texts, node.path
            if gone := [key for key, one in named.items() if self._is_gone(one) or texts.get((path, key), GONE) is one]:
                content = with_named(kind, content, named | dict.fromkeys(gone, GONE))
        cls = type(value) if type(value) is not self.classes.get(node.path, type(value)) else None
        return content, cls, kind.hooks(value)

    def _is_gone(self, value: object) -> bool:
        """Return whether a value is a handle that an epoch has made, and that no restore can make again."""
        is_known = is_value(value) or id(value) in self.watch.paths or id(value) in self.driver.paths
        is_lost = not is_known and value is not self.framework and is_handle(value) and not pickles.is_renewed(value)
        return is_lost and not reduce_kept(value, self.framework)

    def dump(self, value: object, copies: set[int] | None) -> tuple[Packed, list[object]]:
        """Pickle some contents with `pickles.dump`. They refer to the objects of `init` and of the driver by path."""
        memory = [node.value for node in self.watch.nodes.values() if node.has_memory] + self.driver.memory
        memory += (one for one in self.borrowed().values() if type(one) is np.ndarray or adapter_of(type(one)).arrays)
        paths = Tables(self.borrowed_paths(), self.watch.paths, self.driver.paths)
        try:
            return pickles.dump(
                value, paths, self.task, self.framework, memory, copies, self._try_adapter, self._first_finalizer
            )
        except (TaskgraphError, Unkeepable, MemoryError):
            raise
        except Exception as error:
            raise self._cannot_save(error) from error


def is_replaced(node: Node) -> bool:
    """Return whether a restore cannot fill an object, but only replace it by a copy."""
    return node.kind is None or node.kind is kinds.TUPLE


def _is_named(node: Node) -> bool:
    """Return whether an object has attributes, or few enough items to be looked at in the same way."""
    return node.kind is kinds.OBJECT or (type(node.value) is dict and len(node.value) < 100)


_SETTINGS = (int, float, np.float64, complex, str, bytes, bool, type(None), range)
"""Plain pickle has to take them, so classes, modules and other code are left out."""


def _is_setting(value: object) -> bool:
    items = value if type(value) is tuple and len(value) < 10 else (value,)
    return all(type(one) in _SETTINGS and is_value(one) for one in items)


def _is_on_device(node: Node) -> bool:
    return node.kind is not None and node.kind.is_on_device(node.value)


def _is_internal(node: Node) -> bool:
    """Return whether an object only gives a library's object its structure, which the same code builds the same way."""
    if node.kind is None or node.kind is kinds.REDUCED or node.kind.is_generator:
        return False
    return (node.in_library or node.is_of_library) and not node.is_data


def _refuse_if_unsaveable(name: str, node: Node) -> None:
    what = f"protect({name!r}) was given a {type(node.value).__name__}"
    if node.is_unreadable and not adapter_of(type(node.value)).is_constant:
        raise UsageError(
            f"{what}, which cannot be saved. If epochs do not change it, pass it to tg.scratch instead. Otherwise "
            f"write framework.protect({name!r}, save=..., load=...) with functions that return its state as bytes, "
            "and set it"
        )
    if node.kind is None and not node.holders:
        raise UsageError(f"{what}, which cannot be restored in place: keep it in an attribute of the task")


def _attributes_used_by(functions: Sequence[Any], task: Task) -> set[str]:
    """Return the paths of the attributes of a task that some functions name, or hold, or are methods of."""
    reached = Globals("__main__", ~(Way.CLASSES | Way.LOCAL_CLASSES))
    reached.add(*functions)
    while methods := {getattr(type(task), name, None) for name in reached.attributes} - {None, *functions}:
        reached.add(*filter(callable, methods))
        functions = [*functions, *methods]
    held = [getattr(one, "__self__", None) for one in functions] + list(reached.values().values())
    ids = {id(one.cell_contents if type(one) is CellType and one != CellType() else one) for one in held}
    return {f"self.{name}" for name, one in attributes_of(task).items() if name in reached.attributes or id(one) in ids}
