"""Fill the objects of a task from a snapshot, or say why that would not give the saved state."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from numbers import Real
from types import CellType, GeneratorType
from typing import Any
from weakref import WeakSet

from taskgraph._native.state.checks import Tables
from taskgraph._native.state.references import finalize, has_finalizer
from taskgraph.core.system.origin import is_standard
from taskgraph.core.tasks.stored_code import SAVED_WITH, ForeignCode, is_from_other_python
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.graph.attributes.merge import Named, is_same_value, merged, named_in, with_named
from taskgraph.graph.attributes.pickles import Unbuilt
from taskgraph.graph.attributes.tracking import GONE, Content, TaskObjects
from taskgraph.state.comparing.clocks import is_reading
from taskgraph.state.finding.owners import Translation, refuse_unlike
from taskgraph.state.objects import kinds
from taskgraph.state.objects.counters import Counters
from taskgraph.state.objects.packed import Packed
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.attributes import attributes_of
from taskgraph.state.saving.pickling import StateUnpickler
from taskgraph.state.watching.roles import is_handle, is_value
from taskgraph.state.watching.watch import Node

_SAME_INIT = "init must build the same objects in every process. After an edit, start from scratch with resume='never'"


class Preamble(NamedTuple):
    """What a restore has to know before it unpickles anything. It is stored as a plain tuple.

    Attributes
    ----------
    key, is_entropy, has_drawn
        The `JobKey`, and whether `init` has drawn from the global generators.
    edit
        See `ProcessState`.
    changed, dropped, digests
        See `TaskObjects`, where the digests are the `totals`.
    unreadable, lost
        The paths of the objects that cannot be read: those of `init`, and those that epochs have made.
    firsts
        The `TaskObjects.first_settings` of the protected objects that epochs have changed.
    counters
        See `taskgraph.state.objects.counters`.
    owners, normalized
        The pickled `Owners`, and `DriverWatch.normalized`. Earlier releases have neither.
    """

    key: int
    is_entropy: bool
    has_drawn: bool
    edit: int
    changed: list[str]
    dropped: list[str]
    digests: dict[str, int]
    unreadable: list[str]
    lost: list[str]
    firsts: Mapping[str, Named]
    counters: Counters
    owners: bytes = b""
    normalized: tuple[str, ...] = ()


def can_go_back(objects: TaskObjects, preamble: Preamble, in_start: Container[str]) -> bool:
    """Return whether the snapshot has what undoes the changes that a task has made since it was taken."""
    nodes = objects.watch.nodes.values()
    if any(type(one.value) is GeneratorType and one.value.gi_frame is None for one in nodes):
        return False
    if any(map(_only_goes_forward, objects.changed.values())):
        return False
    if objects.may_run_finalizers():  # those of the objects that a restore replaces would change the restored state
        return False
    forced = {node.path for node in objects.forced if node.kind and not node.records}
    later = objects.changed.keys() - preamble.changed
    return all(path in in_start or path in forced for path in later) and set(objects.dropped) <= set(preamble.dropped)


def _only_goes_forward(node: Node) -> bool:
    """Return whether an object is a library's iterator, which its adapter may restore by skipping items."""
    is_adapted = node.kind not in (None, kinds.OBJECT) and not is_standard(type(node.value))
    return is_adapted and isinstance(node.value, Iterator)


def check_complete(objects: TaskObjects, preamble: Preamble, *, accepts: bool, has_same_owners: bool = True) -> None:
    """Raise `UsageError` if the snapshot and `init` together lack some of the state, unless the user `accepts` that."""
    given = [one for one in objects.watch.nodes.values() if preamble.unreadable and one.kind and one.kind.is_given]
    for path in preamble.unreadable:
        node = objects.watch.nodes.get(path) or next((one for one in given if _is_within(path, one.path)), None)
        if node is not None and (node.is_unreadable or node.kind is not kinds.SCRATCH):
            shown = objects.shown(node.path)
            raise _refusal(
                objects,
                f"{shown} is a {type(node.value).__name__}, which no snapshot could read",
                f"If epochs do not change it, write tg.scratch({shown}) in init, and resume with "
                "resume='changed'. Otherwise use tg.register, and start from scratch with resume='never'",
            )
    if accepts:
        return
    for path in preamble.lost:
        raise _refusal(
            objects,
            f"an epoch has stored an object in {path} that no snapshot could read",
            "If the task makes it again when it is missing, pass it to tg.scratch, and resume with "
            "resume='changed'. Otherwise use tg.register, and start from scratch with resume='never'",
        )
    if has_same_owners:  # otherwise `Filling` compares the digests
        saved = {*preamble.changed, *preamble.dropped}
        _compare(objects, objects.sums(node for node in objects.digests if node.path not in saved), preamble.digests)


def _compare(objects: TaskObjects, own: Mapping[str, int], saved: Mapping[str, int]) -> None:
    for root in (root for root, digest in own.items() if digest != saved.get(root, digest)):
        if is_from_other_python():  # the digest may differ for that reason alone
            what = f"task {objects.id}, whose {root} no snapshot has and init may now build differently,"
            raise ForeignCode.of(what, SAVED_WITH["Python"])
        raise _refusal(
            objects,
            f"init has built {root} differently than before, and no snapshot has it, since it never changed",
            "Build it from a seed and from constant files, or protect it. If a cache file has come or gone, undo that. "
            f"If the result does not depend on it, write tg.scratch({root}). To go on after that, or with the new "
            "data, pass resume='changed'",
        )


def _compare_moved(
    objects: TaskObjects, preamble: Preamble, moved: Translation, stored: set[str], small: Iterable[str]
) -> None:
    """Compare the digests if some arrays have other owners. That may also change which objects are `small`."""
    own, saved, nodes = Counter[str](), Counter(preamble.digests), objects.watch.nodes
    for node in (*objects.digests, *(nodes[path] for path in small if path in nodes)):
        if node.path not in stored and node.path not in moved.own:
            own[node.root] += objects.digests[node] if node in objects.digests else node.digest()
    for name in moved.saved.keys() - stored:
        if name in moved.assumed:
            root = max((root for root in saved if _is_within(name, root)), key=len, default="")
            own[root] += moved.digest(name, objects.digest_of_view)
        else:
            root, digest = moved.saved[name][1] or ("", 0)  # those of the driver have no note
            saved[root] -= digest
    for path in moved.differing(stored, objects.digest_of_view):
        own[path.removesuffix(kinds.BASE)], saved[path.removesuffix(kinds.BASE)] = 0, 1
    _compare(objects, own, saved)


def _is_within(path: str, outer: str) -> bool:
    return path.startswith(outer) and not f"_{path[len(outer) :][:1] or '.'}".isidentifier()


def _refusal(objects: TaskObjects, why: str, remedy: str) -> UsageError:
    return UsageError(f"task {objects.id} cannot be restored: {why}. {remedy}")


class Filling:
    """One restore of a task.

    Parameters
    ----------
    own_start
        The start that this copy of the task has had.
    has_run, is_edited
        Whether this copy has run since `init`, and whether another version of the program has taken the snapshot.
    moved, accepts
        The arrays that this `init` has built in other memory, and whether their contents may differ too.

    Attributes
    ----------
    conflicts
        The edited attributes and items that `fill` has replaced, since epochs had changed them.
    """

    def __init__(
        self,
        objects: TaskObjects,
        own_start: bytes,
        *,
        has_run: bool,
        is_edited: bool,
        moved: Translation | None = None,
        accepts: bool = False,
    ) -> None:
        self._moved, self._accepts = moved, accepts
        self._objects, self._own_start, self._has_run, self._is_edited = objects, own_start, has_run, is_edited
        self.conflicts: list[str] = []
        self._absent = WeakSet[Unbuilt]()

    def _unpickler(
        self, state: Packed | tuple[bytes, Any], find: Callable[[str], object], moved: Translation | None = None
    ) -> StateUnpickler:
        objects = self._objects
        known: Any = Tables(objects.borrowed(), objects.watch, objects.driver.objects)
        unpickler = StateUnpickler(state, known, objects.task, find=find)
        unpickler.translation = moved
        return unpickler

    def fill(
        self, preamble: Preamble, start: bytes, changes: Any, firsts: Mapping[str, Named], *, has_this_start: bool
    ) -> tuple[Any, Any]:
        """Fill the objects. Return the generators' states in the changes and in the start.

        `firsts` are the `TaskObjects.first_settings` of this copy.
        `has_this_start` says that the unchanged objects have the contents of the saved `start` already.
        """
        objects, nodes, changed = self._objects, self._objects.watch.nodes, set(preamble.changed)
        moved = self._moved
        changed -= moved.saved.keys() if moved else set()
        mortal = [nodes[path] for path in preamble.dropped if path in nodes and has_finalizer(nodes[path].value)]
        if mortal:
            for one in mortal:  # the snapshot has the effects already, so they must come before it
                finalize(one.value)
            objects.note_changes(objects.watch.changed())
        for path in changed & nodes.keys():
            objects.mark(nodes[path])
        stand_ins: dict[str, Unbuilt] = {}

        def find(path: str) -> Unbuilt:
            self._absent.add(one := stand_ins.setdefault(path, Unbuilt(path)))
            return one

        try:
            contents, states = (unpickler := self._unpickler(changes, find, moved)).load()
        except (TaskgraphError, MemoryError):
            raise
        except Exception as error:  # a class may raise anything
            remedy = "Use the same versions of the libraries. If they are the same, use tg.register for that object"
            raise _refusal(objects, f"an object of the saved state cannot be unpickled: {error!r}", remedy) from error
        saved_start, first_states = self._unpickler((start, ()), find, moved).load()
        is_own_start = start == self._own_start and not moved
        own_start = saved_start if is_own_start else self._unpickler((self._own_start, ()), find).load()[0]
        takes_start = not (has_this_start or self._is_edited)
        if moved:
            if not self._accepts:
                stored = {*preamble.changed, *preamble.dropped, *contents, *saved_start}
                _compare_moved(objects, preamble, moved, stored, own_start)
            saved = {path: saved_start.pop(path)[0] for path in moved.saved.keys() & saved_start.keys() if takes_start}
            saved |= {path: contents.pop(path)[0] for path in moved.saved.keys() & contents.keys()}
            contents |= {path: (one, None, []) for path, one in moved.contents(saved).items()}
            changed |= contents.keys() & moved.saved.keys()
        objects.forced += {nodes[path] for path in contents.keys() - changed if path in nodes} - set(objects.forced)
        for path, content in (own_start if self._is_edited else own_start | saved_start).items():
            node = nodes.get(path)
            if node and path not in changed and (node.is_changed or (takes_start and objects.is_own(node))):
                contents.setdefault(path, content)
        for path in sorted(changed - nodes.keys()):
            if not (objects.process.accepts_changes or self._is_in_scratch(path)):
                raise _refusal(objects, f"epochs have changed {path}, which init no longer builds", _SAME_INIT)
        filled = [nodes[path] for path in contents if path in nodes and nodes[path].kind is not kinds.SCRATCH]
        merges_protected = self._is_edited and objects.process.is_stored
        if merges_protected and objects.is_repeatable:  # what no epoch has changed stays as `init` has built it
            unchanged = set(objects.protected_paths) - changed
            filled = [node for node in filled if node.path not in unchanged]
        if moved is not None:  # after an edit or with new data, what is not filled may have another size
            may_differ = self._is_edited or self._accepts
            refuse_unlike(moved.unlike & {node.path for node in filled} if may_differ else moved.unlike)
        for node in sorted(filled, key=lambda node: node.kind.order if node.kind else 0):
            content = contents[node.path]
            if merges_protected and node.path in firsts and node.path in preamble.firsts:
                self._note_conflicts(
                    node, named_in(node.kind, content[0]) or {}, preamble.firsts[node.path], firsts[node.path]
                )
                content = _with_edits(node, content, preamble.firsts[node.path], firsts[node.path])
            self._fill_node(node, content, saved_start.get(node.path), own_start.get(node.path))
        for iterator, index in unpickler.iterators:
            iterator.__setstate__(index)
        for node in filter(objects.is_own, filled) if moved else ():  # later snapshots have this process's start
            objects.mark(node)
        objects.forget(mortal)
        watch_again(objects, filled)
        return states, first_states

    def _note_conflicts(self, node: Node, saved: Named, first: Named, own_first: Named) -> None:
        for key in (key for key in first if key in own_first and key in saved) if self._is_edited else ():
            now, old, new = saved[key], first[key], own_first[key]
            if is_value(new) and not (is_same_value(old, new) or is_same_value(now, old) or is_reading(new)):
                path = self._objects.shown(node.path) + (f".{key}" if node.kind is kinds.OBJECT else f"[{key!r}]")
                are_numbers = isinstance(now, Real) and isinstance(new, Real)  # a text may be a secret
                self.conflicts.append(f"{path} = {now} (not {new})" if are_numbers else path)

    def check_references(self) -> None:
        """Raise `UsageError` if the restored state refers to an object that this process does not have."""
        if self._absent:
            gc.collect()  # most stand-ins were only in values that the task has not taken
        if path := min((one.path for one in self._absent), default=""):
            raise _refusal(self._objects, f"the saved state refers to {path}, which init no longer builds", _SAME_INIT)

    def _is_in_scratch(self, path: str) -> bool:
        scratch = (node.path for node in self._objects.watch.nodes.values() if node.kind is kinds.SCRATCH)
        return any(_is_within(path, one) for one in scratch)

    def _fill_node(self, node: Node, saved: Content, saved_start: Content | None, own_start: Content | None) -> None:
        (content, cls, hooks), value, kind = saved, node.value, node.kind
        try:
            assert kind is not None
            if type(value) is not (cls := cls or self._objects.classes.get(node.path, type(value))):
                value.__class__ = cls
            if (named := named_in(kind, content)) is not None:
                first, own = (None if one is None else named_in(kind, one[0]) for one in (saved_start, own_start))
                if first is not None and own is not None and first is not own:
                    self._note_conflicts(node, named, first, own)
                    named = merged(named, first, own, is_edited=self._is_edited)
                content = with_named(kind, content, self._with_handles(node, named, own or {}))
            if (content is not None or type(value) is CellType) and not adapter_of(type(value)).is_constant:
                kind.fill(value, content)
            if hooks or kind.hooks(value):
                kind.set_hooks(value, hooks)
        except (TaskgraphError, MemoryError):
            raise
        except Exception as error:
            why = f"the saved content of {node.path} does not fit its {type(value).__name__}: {error!r}"
            raise _refusal(self._objects, why, _SAME_INIT) from error

    def _with_handles(self, node: Node, named: Named, own_start: Named) -> Named:
        """Replace each `GONE` by the handle that the task has now, or else by what `init` had assigned."""
        gone = [key for key, one in named.items() if one is GONE]
        now = (attributes_of(node.value) if node.kind is kinds.OBJECT else node.value) if gone else {}
        for key in gone:
            is_of_init = not node.is_changed or not (key in own_start or self._has_run)
            if (node.path, key) in self._objects.texts:
                named[key] = self._objects.texts[node.path, key]
            elif key in now and (is_handle(now[key]) or is_of_init):
                named[key] = now[key]
            elif own_start.get(key, GONE) is not GONE and not isinstance(own_start[key], Unbuilt):
                named[key] = own_start[key]
            else:
                del named[key]
        return named

    def undo(self) -> None:
        """Undo all changes as far as possible, since a cache or the driver may give the objects to another `init`."""
        objects = self._objects
        with suppress(Exception), objects.working():
            objects.note_changes(objects.watch.changed())
            start = self._unpickler((self._own_start, ()), Unbuilt).load()[0]
            for node in objects.changed.values():
                if node.path in start and node.kind is not None:
                    self._fill_node(node, start[node.path], None, None)
                elif node.path not in objects.protected_paths and node.is_data:
                    objects.process.spoil(node.value)
            for value, kind, content in objects.of_driver:
                if (one := objects.watch.node_of(value)) is not None and one.is_changed and content is not None:
                    kind.fill(value, content)


def _with_edits(node: Node, saved: Content, first: Named, own_first: Named) -> Content:
    """Return the saved content of a protected object with the new settings and the new attributes or items."""
    named = named_in(node.kind, saved[0]) or {}
    now = attributes_of(node.value) if node.kind is kinds.OBJECT else node.value
    unchanged = [key for key, one in first.items() if one is not ... and is_same_value(named.get(key, ...), one)]
    taken = [*(key for key in unchanged if key in own_first), *(own_first.keys() - first.keys() - named.keys())]
    return with_named(node.kind, saved[0], named | {key: now[key] for key in own_first if key in taken}), *saved[1:]


def watch_again(objects: TaskObjects, filled: Iterable[Node]) -> None:
    """Let no task take a restore for a change by an epoch."""
    nodes = [other for node in filled for _, other in objects.process.holders(node) if other.checks]
    for watch in {node.watch for node in nodes}:
        watch.arm(node for node in nodes if node.watch is watch)
