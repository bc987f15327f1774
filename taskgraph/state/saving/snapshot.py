"""Save the state of a loop before a step, and restore it after a failure.

After a failure, the setup code (the code before the loop) runs again and recreates its objects. When the program
reaches the loop, `LoopState` finds these objects by their paths, such as ``model.layers[0].weight``, and loads the
saved state into them. An object's *content* is what is saved of it, and to *fill* an object is to load such a content
in place. The object's `Kind` defines both operations.

- Rule 1: an object that exists when the loop begins is restored in place. Objects that the loop has created are
  pickled. A single pickle contains everything, so that two names for one object still share that object after a
  restore.
- Rule 2: a view of an array is restored as a view.
- Rule 3: a very large array that has not changed since the loop began is not stored, since the setup code recreates it.
- Rule 4: other large arrays are stored outside the pickle, and this module never copies them. The snapshot stores only
  the blocks that have changed.
- Rule 5: during a step, nothing here keeps an object alive (`LoopState.let_go`).
"""

from __future__ import annotations

import collections
import ctypes
import inspect
import io
import itertools
import pickle
import re
import sys
import types
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from taskgraph import thresholds
from taskgraph._native.state.references import Reference, References, finalize, has_finalizer, show
from taskgraph.core.protocol.paths import differing
from taskgraph.core.tasks.stored_code import is_from_other_python
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import TaskgraphError
from taskgraph.garbage import without_collections
from taskgraph.state.cpython.flow import code_within, rebound_after
from taskgraph.state.finding import cached_results
from taskgraph.state.finding.digest import WITH_ITEMS, Prints, RecordPrints, checksum, fingerprint
from taskgraph.state.finding.entries import Entry, LeftOut, Slot, assign, delete
from taskgraph.state.finding.listing import sizes_of
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.owners import Owners, Translation, refuse_unlike
from taskgraph.state.finding.walk import CELL, Refused, RefusedPart, Unkeepable, reach, walk
from taskgraph.state.objects import finalizers, random_state, settings
from taskgraph.state.objects.files import is_file
from taskgraph.state.objects.generators import TRANSLATED
from taskgraph.state.objects.kinds import BASE, LOCK, OBJECT, SCRATCH, SEQUENCE, can_be_pickled, change_of, kind_of
from taskgraph.state.objects.locks import is_held
from taskgraph.state.objects.packed import Packed
from taskgraph.state.objects.shared import in_memory_of
from taskgraph.state.objects.views import base_of, shift
from taskgraph.state.registry import holdings
from taskgraph.state.registry.adapter import adapter_of, full_name, libraries, load_adapters
from taskgraph.state.registry.kind import Hooks, Kind
from taskgraph.state.registry.remedies import how_to_save
from taskgraph.state.registry.words import words
from taskgraph.state.saving import pickling
from taskgraph.state.saving.first_rows import Part, Rows, Spliced, first_rows, in_parts, items_of
from taskgraph.state.saving.other_python import comparable, current_path, is_obsolete
from taskgraph.state.saving.register import check_registrations
from taskgraph.state.saving.remade import Remade, unsaveable
from taskgraph.state.saving.table import with_table
from taskgraph.state.source.writes import written_in_each_step

CONSTANT = 1 << 20
"""The size in bytes from which a writable array is left out of snapshots for as long as it is unchanged.

A smaller one is always stored: it may come from `np.empty`, and so hold different data after a restart.
"""

WATCHED = 1 << 20
"""A read-only array of more bytes than this is not checked for changes, unless the program makes arrays writable."""

_ALIGNED = 4096
"""The largest alignment, in bytes, that a program is assumed to give its arrays (see `LoopState._realign_buffers`)."""

_MOST_OFFSET = 1 << 44
"""A checksum below this is the offset of a view, and no hash."""

_ENDED = "(ended) "
"""Precedes a path among `SavedState.deleted`: the loop has dropped that object, and its finalizer has run."""

_ITERATOR_ADVICE = "Make a list of what it yields: items = iter(list(...))"


Found = dict[str, tuple[Any, Kind]]
"""Objects that are restored in place, each with its kind, by path."""

SavedOutside = tuple[list[tuple[str, Any]], list[tuple[str, Any]], Any]
"""The fields `outside`, `names` and `settings` of `SavedState`."""


class SavedState(NamedTuple):
    """A state that has been unpickled, but not yet applied to the program's objects.

    Attributes
    ----------
    contents
        The path and the content of each object that is restored in place.
    classes
        The path and the new class of each object whose ``__class__`` the loop has reassigned.
    variables, deleted
        The variables, and the names of the variables that the loop has deleted.
    results
        The results that cached functions hold.
    prints
        The checksums (fingerprints) that the restored state must match, by path.
    outside, names
        The task's changes outside of its function, such as at module level: contents of objects, and assigned
        variables.
    settings
        The settings of the task's thread (`taskgraph.state.objects.settings`).
    hooks
        Each tensor whose hooks the loop has changed, with these hooks.
    iterators
        Iterators over lists, each with the position to set once its list has been filled.
    """

    contents: list[tuple[str, Any]]
    classes: list[tuple[str, type]]
    variables: dict[str, Any]
    deleted: list[str]
    results: list[cached_results.Result]
    prints: Prints
    outside: list[tuple[str, Any]]
    names: list[tuple[str, Any]]
    settings: Any
    hooks: Sequence[Any] = ()
    iterators: Sequence[tuple[Any, int]] = ()


class Growth(NamedTuple):
    """An estimate of the number of bytes that the first step adds to a snapshot.

    Attributes
    ----------
    certain
        The bytes that the step is sure to add.
    possible
        The bytes that it adds if it changes every writable array that is still left out as unchanged.
    shared
        The part of `certain` that is the same in all tasks.
    """

    certain: int
    possible: int
    shared: int = 0


class LoopState:
    """The variables that a loop needs before a step, and all objects reachable from them.

    Each kind of loop has a subclass, which defines what else belongs to its state.

    Parameters
    ----------
    frames
        The frames whose variables belong to the state. The first one contains the loop.
    task
        The task that `comm` belongs to, if there is one. It is not part of the state.
    outer
        The state of the enclosing loop, or None. Large arrays that a step of the enclosing loop has created are always
        stored, because they may contain uninitialized memory, which would differ after a restart.

    Attributes
    ----------
    outside
        The objects that the program uses, but that are not saved.

    Raises
    ------
    Unkeepable
        An object can neither be restored in place nor pickled.
    """

    outside: Outside
    _left_out: dict[int, object] | None = None
    """Collects the scratch objects that cannot be pickled, by id. None if this kind of loop cannot omit them."""

    def __init__(
        self, frames: Sequence[types.FrameType], task: object = pickling.NO_TASK, outer: LoopState | None = None
    ) -> None:
        load_adapters()
        check_registrations()
        self._frames, self._task = frames, task
        self._leave_out: tuple[type, ...] = () if task is pickling.NO_TASK else (type(task),)
        self._is_deep = False
        self._first_finalizer: int | None = finalizers.next_number() if frames else None
        self._loaded: set[type] = set()
        self._pickled: set[type] = set()  # the classes of the objects in all snapshots so far
        self._weak: list[weakref.ref[Any]] = []
        self._tried: dict[int, tuple[object, bool]] = {}  # holds each cached result, so that its id is not reused
        variables = self._variables()
        self._names = list(variables)
        # The entries are lists, from which `let_go` takes the objects: a new dictionary would be slow for many rows.
        found = self._find(variables | random_state.of_thread())
        self._entries: dict[str, Any] = {path: list(one) for path, one in found.items()}
        self._is_held = True
        del found
        self._types = {path: type(value) for path, (value, kind) in self._found.items() if kind is OBJECT}
        self._memory = [path for path, (one, kind) in self._found.items() if kind.is_tensor or type(one) is np.ndarray]
        self._lists = {path for path, (_, kind) in self._found.items() if kind is SEQUENCE}
        self._find_rows()
        self._sharing = [path for path, (one, _) in self._found.items() if adapter_of(type(one)).shared is not None]
        self._hooks = _FirstHooks(self._tensors())
        self._paths = {id(value): path for path, value in self.known().items() if path not in self._found}
        itself = weakref.proxy(self)  # a cycle would keep the frames alive after the loop
        self._references, self._for_good = References(lambda: itself._namespaces(), _is_pinned), References()
        self._loose = {path: (self._refer(path, *one), one[1]) for path, one in self._found.items()}
        copies = [frame.f_locals for frame in frames] if sys.version_info < (3, 13) else []
        self._references.place_new([*self._found.values(), variables, *copies])
        self._with_finalizers = [path for path, (value, _) in self._found.items() if has_finalizer(value)]
        self._paths.update((id(value), path) for path, (value, _) in self._found.items())
        self._remade = Remade(self._loose.values(), self._leave_out, variables)
        inner = cached_results.cached_functions({path: value for path, (value, _) in self._found.items()}, {})
        self._inner_cached = {path: one for path, one in inner.items() if cached_results.uses_variables_around(one)}
        constant = None if outer is None else outer._unchanged_arrays()
        # The arrays that are left out while they are unchanged, each with its initial checksum. The checksums are
        # computed later, because a restore does not need them for the arrays that it overwrites.
        self._first: dict[str, int | None] = {
            path: None
            for path, (value, kind) in self._found.items()
            if not kind.is_given and _may_be_omitted(value) and (constant is None or id(value) in constant)
        }
        held = (
            (path, one)
            for path, one in self.known().items()
            if issubclass(type(one), np.ndarray) and not path.endswith(BASE)
        )
        self._owners = Owners.of(
            held, self._all_paths().get, lambda path, one: checksum(one) if path in self._first else 0
        )
        self._moved: set[int] = set()  # the ids of the owners that differ from those of the last loaded state
        self._unequal: list[str] = []
        self._unlike: set[str] = set()
        if outer is not None:
            outer.let_go()

    # ---- the lives of the objects ----

    def __del__(self) -> None:
        if hasattr(self, "_for_good"):  # else the search has refused an object
            self._references.close()
            self._for_good.close()

    def _refer(self, path: str, value: object, kind: Kind) -> Reference:
        """Return the reference to an object. One that a frame or a module has in a hidden place is held for good."""
        codes = (frame.f_code for frame in self._frames)
        is_of_frame = type(value) is types.CellType and any(
            path.endswith(f" {name}{CELL}") for code in codes for name in code.co_cellvars + code.co_freevars
        )
        # The setup code opens a file again, so snapshots must go on saying that the loop has closed it.
        is_held = is_of_frame or id(value) in self._paths or is_file(type(value))
        references = self._for_good if is_held else self._references
        return references.add(value, change_of(value, kind))

    def _namespaces(self) -> list[dict[str, Any]]:
        """Return the dictionaries that have the variables, always in the same order."""
        return [dict(frame.f_locals) for frame in self._frames]

    @property
    def _found(self) -> Found:
        """The objects that are restored in place and still alive. They stay so until `let_go`."""
        if not self._is_held:
            self._is_held = True
            if ended := show(self._loose, self._entries, True):
                self._forget(ended)
        return self._entries

    def _forget(self, paths: Iterable[str]) -> None:
        for path in paths:
            del self._found[path]
            self._paths.pop(self._loose.pop(path)[0].address, None)
            self._first.pop(path, None)
        self._memory = [path for path in self._memory if path in self._found]
        self._remade.forget_ended()
        if self._rows:
            self._find_rows()

    def _replace(self, path: str, like: str, kind: Kind) -> None:
        """Let a path have the object of the path `like`, and a kind."""
        self._entries[path][:], self._loose[path] = (self._found[like][0], kind), (self._loose[like][0], kind)

    def let_go(self) -> None:
        """Let each object die as soon as the program drops it. Call this before the program goes on."""
        if self._is_held:
            self._is_held = False
            show(self._loose, self._entries, False)
        self._references.let_go()
        for frame in self._frames if sys.version_info < (3, 13) else ():
            if frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # `f_locals` is a copy that the frame keeps
                names, code = frame.f_locals, frame.f_code
                for name in code.co_varnames + code.co_cellvars + code.co_freevars:
                    names.pop(name, None)

    def _find_rows(self) -> None:
        self._rows = list(first_rows(self._found))
        in_bulk = {path for one in self._rows for path in one.paths}
        self._not_rows = [path for path in self._found if path not in in_bulk]

    # ---- for subclasses ----

    def _variables(self) -> dict[str, object]:
        """Return the current values of the state's variables, by path."""
        raise NotImplementedError

    def entries(self) -> dict[str, Entry]:
        """Return each value of the state by its path."""
        raise NotImplementedError

    def _find(self, roots: Mapping[str, object]) -> Found:
        """Return the objects reachable from `roots`. A subclass must have set `outside` by the time this returns."""
        return {path: (value, kind) for path, value, kind in reach(roots, self._leave_out)}

    def _borrowed(self) -> dict[str, object]:
        """Return the objects that some other code saves and restores in place, by path.

        This state does not save their contents, but it preserves references to them.
        """
        return {}

    def _tensors(self) -> Found:
        """Return the tensors whose hooks belong to the state."""
        return {path: one for path in self._memory if (one := self._found.get(path)) and one[1].is_tensor}

    @staticmethod
    def _try_adapters(values: Iterable[object]) -> None:
        """Raise `CannotCopy` if an adapter cannot restore one of the objects that it has just pickled."""

    def _note_contents(self, contents: Sequence[tuple[str, Any]]) -> None:
        """Inspect the contents that a snapshot has just taken, each with its path. The default does nothing."""

    def _take_outside(self) -> SavedOutside:
        """Return the parts of the state that are not reachable from any of its variables."""
        return [], [], settings.take(lambda one: id(one) in self._all_paths())

    def _restore_outside(self, saved: SavedState) -> None:
        """Restore what `_take_outside` has returned."""
        settings.restore(saved.settings)

    def _restore_holdings(self, saved: SavedState) -> None:
        """Hand the restored objects back to the libraries that hold them for the program, such as open figures."""
        holdings.restore(saved.variables)

    def _readable(self, variables: Mapping[str, object], outside: Iterable[tuple[str, Any]]) -> dict[str, object]:
        """Return the variables that the table of a checkpoint lists."""
        return of_program(variables)

    def _not_kept(self, frame: types.FrameType, kept: list[str]) -> dict[str, object]:
        """Return placeholders for the variables of `frame` that the loop assigns, but that the saved state lacks.

        `kept` names the variables that the saved state does account for.
        """
        return {}

    def _why_different(self, path: str) -> str:
        """Return the text that explains why the value at `path` may differ after a restore, and how to fix that."""
        return (
            "the setup code must do the same each time. If it does, a library has not restored all of its object: keep "
            f"plain values and create the object in each {words().step}, or use tg.register to define how it is saved"
        )

    def differs_between_processes(self, path: str) -> bool:
        """Return whether the module-level value at `path` differed between the processes when the job began."""
        return False

    # ---- for all loops ----

    def _named_frames(self) -> Iterator[tuple[str, types.FrameType]]:
        """Yield each frame with the suffix for its variable names, such as ``" of main"``.

        A recursive function has several frames, so the suffix numbers the calls from the second one on.
        """
        seen = {self._frames[0].f_code.co_name: 0}
        yield "", self._frames[0]
        for frame in self._frames[1:]:
            name = frame.f_code.co_name
            seen[name] = seen.get(name, 0) + 1
            yield f" of {name}" + (f" (call {seen[name]})" if seen[name] > 1 else ""), frame

    def aliases(self, entries: Mapping[str, Entry]) -> dict[str, str]:
        """Map each path in `entries` whose object is saved under another path to that other path."""
        paths = self._all_paths()
        inside = ((path, paths.get(id(one.slot.value), path)) for path, one in entries.items())
        return {path: other for path, other in inside if other != path and other in self._found}

    def assign(self, slot: Slot, value: object) -> None:
        """Assign `value` to the variable, attribute or item that `slot` describes."""
        if isinstance(slot.holder, types.FrameType):
            bind(slot.holder, {slot.key: value})
        else:
            assign(slot.holder, slot.key, value)

    def delete(self, slot: Slot) -> None:
        """Delete the attribute or item that `slot` describes. A variable is never deleted."""
        if not isinstance(slot.holder, types.FrameType) and slot.parent:
            delete(slot.holder, slot.key)

    @without_collections()
    def sizes(self) -> dict[str, int]:
        """Return the size in bytes of each variable, including all objects reachable from it."""
        return sizes_of(of_program(self._variables()), self._leave_out)

    @without_collections()
    def take(self, *, is_readable: bool = False) -> Packed:
        """Return the current state. Its large arrays are the program's own, not copies.

        Parameters
        ----------
        is_readable
            Whether the state may go into a checkpoint, and so needs a table (`taskgraph.state.saving.table`).

        Raises
        ------
        Unkeepable
            An object that the loop has created cannot be pickled.
        """
        while True:
            with self._remade.left_out():
                try:
                    return self._pack(is_readable=is_readable)
                except Refused:
                    if not self._remade.add(self._unsaveable(self._variables())):
                        raise

    def _unsaveable(self, roots: Mapping[str, object]) -> Iterator[list[Slot]]:
        return unsaveable(roots, self._dump, lambda value: isinstance(value, self._leave_out))

    def _pack(self, *, is_readable: bool) -> Packed:
        variables = self._remade.as_saved(self._variables())
        rows, found = self._copy_rows()
        _refuse_held_locks(found)
        changed = {path: one for path, one in found.items() if not self._is_same(path, one[0])}
        taken = {path: content_at(path, *one) for path, one in changed.items() if not _is_list(*one)}
        outside, names, kept_settings = self._take_outside()
        types_ = [
            (path, cls) for path, (one, _) in found.items() if (cls := type(one)) is not self._types.get(path, cls)
        ]
        deleted = [name for name in self._names if name not in variables]
        deleted += (_ENDED + path for path in self._with_finalizers if path not in self._found)
        results = self._results()
        prints = self._fingerprint(variables)
        # Lists are copied only now, since the fingerprint is quicker for rows to which nothing else refers.
        taken |= {path: content_at(path, *one) for path, one in changed.items() if path not in taken}
        copies = {id(taken[path][0]) for path in self._lists & taken.keys() if taken[path] is not None}
        for path, of_list in itertools.groupby((one for one, _ in rows), lambda one: one.path):
            copies.remove(id(taken[path][0]))
            taken[path] = Spliced(sections := in_parts(taken[path][0], of_list)), taken[path][1]
            copies.update(map(id, sections))
        contents = [(path, content) for path in changed if (content := taken[path]) is not None]
        of_rows: list[Part] = [(one.path, one.start, copied) for one, copied in rows]
        stored = Spliced([*of_rows, contents]) if rows else contents
        hooks = self._hooks.changed(self._tensors())
        self._weak.clear()
        try:
            parts = self._owners, stored, types_, variables, deleted, results, prints, outside, names, kept_settings
            state = self._dump((*parts, *hooks.values()), copies, is_whole=True)
        except Exception as error:
            assigned = [(path + name, value) for path, (found, *_) in names for name, value in found.items()]
            hooked = [(f"a hook of {path}", one) for path, one in hooks.items()]
            contents[:0] = (one for part in of_rows for one in items_of(part, self.known().__getitem__))
            self._rows = []  # the caller may try again without one of them
            raise self._culprit([*contents, *outside, *assigned, *hooked], variables, error) from error
        self._refuse_weakly_held((stored, variables, outside, names, hooks))
        self._note_contents(contents)
        state = with_table(state, self._readable(variables, outside)) if is_readable else state
        return state._replace(shared=in_memory_of(self._shared(), state.large)) if self._sharing else state

    def _copy_rows(self) -> tuple[list[tuple[Rows, list[dict[Any, Any]]]], Found]:
        """Return the rows that are stored in bulk, with their copies, and all other objects."""
        found = self._found
        if not self._rows:
            return [], found
        rows, paths = [], self._not_rows
        for one in self._rows:
            items, kind = found[one.path]
            if kind is SEQUENCE and not self._is_same(one.path, items) and (copies := one.copied()) is not None:
                rows.append((one, copies))
            else:
                paths = paths + one.paths
        return rows, {path: found[path] for path in paths if path in found}

    def _shared(self) -> Iterator[object]:
        """Yield the objects that adapters expect to be the same in all tasks."""
        for value, _ in filter(None, map(self._found.get, self._sharing)):
            if (shared := adapter_of(type(value)).shared) is not None:
                yield from shared(value, [one for one, _ in self._found.values()])

    def _results(self) -> list[cached_results.Result]:
        """Return the results that cached functions hold, and that could come out differently after a restart.

        A result that cannot be pickled, such as a matrix factorization, is left out. The function recomputes it.
        """
        if not (self._inner_cached or self.outside.cached):
            return []
        found = cached_results.results_for(self._inner_cached, None)
        if self.outside.cached:
            found += cached_results.results_for(self.outside.cached, {id(value) for value, _ in self._found.values()})
        return [one for one in found if self._can_be_kept(one.result)]

    def _can_be_kept(self, result: object) -> bool:
        """Return whether the result of a cached function can be pickled."""
        if id(result) not in self._tried:
            self._tried[id(result)] = result, can_be_pickled(result, self._dump)
        return self._tried[id(result)][1]

    def _refuse_weakly_held(self, state: object) -> None:
        """Raise `Unkeepable` if the target of a weak reference is alive now, but would be freed after a restore.

        That happens if `state` has no strong reference to the target. This method must not bind a target to a name,
        which would keep it alive.
        """
        new = [one for one in self._weak if id(one()) not in self._paths and not adapter_of(type(one())).is_whole]
        kept = pickling.kept_alive(state, self._paths, self._task, self._is_deep) if new else set()
        ended = [type(one()).__name__ for one in new if id(one()) not in kept]
        if ended:
            raise RefusedPart(
                f"an object of type {ended[0]}",
                "reachable only through weak references, or through a variable that is not read again: keep it in a "
                "list, and remove it from the list when it is no longer needed",
            )

    def growth(self) -> Growth:
        """Estimate the bytes that the next step adds to a snapshot. Call this at the top of the loop, after `take`."""
        found = self._found
        unchanged = {id(array): array for path in self._first if (array := found[path][0]).flags.writeable}
        possible = sum(array.nbytes for array in unchanged.values())
        arrays = written_in_each_step(self._frames[0]) if possible > thresholds.LARGE_STATE else ()
        written = {id(array if (base := base_of(array)) is None else base) for array in arrays}
        new = _growth_of(value for value, _ in self._found.values())
        certain = new + sum(unchanged[one].nbytes for one in written & unchanged.keys())
        return Growth(certain, new + possible, _growth_of({id(one): one for one in self._shared()}.values()))

    def _is_same(self, path: str, value: Any) -> bool:
        """Return whether `value` is an unchanged array that need not be stored.

        Once an array has changed, it is stored in all later snapshots.
        """
        if path not in self._first:
            return False
        is_watched = value.flags.writeable or value.nbytes <= WATCHED or self.outside.unlocks_arrays
        if self._first[path] is None:  # no step has run yet
            self._first[path] = checksum(value)
        elif is_watched and checksum(value) != self._first[path]:
            del self._first[path]
        return path in self._first

    def _fingerprint(self, variables: Mapping[str, object], saved: Prints | None = None) -> dict[str, int]:
        """Return checksums, by path, that let a restore verify the parts of the state that are not stored.

        A restore passes the snapshot's checksums as `saved`, so that it computes the same selection of checksums.
        """
        same = self._unchanged_arrays()
        hashed = {path for path, number in (saved or {}).items() if number}  # format 2 has checksums of all tensors
        records = RecordPrints(self._leave_out, same, saved)
        return fingerprint(variables, self._leave_out, same, hashed=hashed, records=records)

    def _unchanged_arrays(self) -> dict[int, int]:
        found = self._found
        return {id(found[path][0]): number or 0 for path, number in self._first.items()}

    def _dump(self, value: object, copies: Container[int] = (), *, is_whole: bool = False) -> Packed:
        """Pickle `value`, replacing the objects that are restored in place by their paths.

        `copies` has the ids of the lists in `value` that are copies of such objects. With `is_whole`, the value is the
        whole state.
        """
        stream = io.BytesIO()
        paths, memory = self._all_paths(), [self._found[path][0] for path in self._memory]
        if borrowed := {path: one for path, one in self._borrowed().items() if id(one) not in paths}:
            memory += filter(_has_memory, borrowed.values())
            paths = paths | {id(one): path for path, one in borrowed.items()}
        pickler = pickling.StatePickler(stream, paths, self._task, [], memory, is_state=True, is_deep=self._is_deep)
        pickler.left_out, pickler.copies = self._left_out, copies
        pickler.first_finalizer = self._first_finalizer if is_whole else None
        for frame in self._frames:
            rebound = rebound_after(frame.f_code, frame.f_lasti)
            for code in code_within(frame.f_code):
                around = pickler.around.setdefault(code, {})
                for name in frame.f_code.co_cellvars + frame.f_code.co_freevars:
                    around[name] = around.get(name, False) or name in rebound
        try:
            pickler.dump(value)
        except pickle.PicklingError as error:
            if self._is_deep or not isinstance(error.__cause__, RecursionError):
                raise
            self._is_deep = True
            return self._dump(value, copies, is_whole=is_whole)
        self._try_adapters(pickler.adapted.values())
        self._weak += pickler.weak
        self._pickled |= pickler.types
        state = Packed(stream.getvalue(), tuple(pickler.large or ()))
        # A class of the program may define its pickling incorrectly. Load the pickle once when such a class first
        # appears, so that the error shows up now and not after a failure. But a copy's finalizer might change it.
        own = set(filter(pickling.may_fail_to_load, pickler.types))
        if own - self._loaded and not any(map(finalizers.is_defined_by, pickler.types)):
            pickling.StateUnpickler(state, self.known() | borrowed, self._task, copies=False).load()
            self._loaded |= own
        return state

    def known(self) -> dict[str, object]:
        """Return the objects that a saved state refers to by their paths."""
        found = {path: value for path, (value, _) in self._found.items()}
        return dict(self._hooks.objects()) | self.outside.objects | found

    def _all_paths(self) -> dict[int, str]:
        """Return the paths of the objects that also exist after a restart, by id."""
        _ = self._found  # this forgets the ids of those that have ended
        return self._paths

    def _culprit(
        self, contents: list[tuple[str, Any]], variables: Mapping[str, object], error: Exception
    ) -> Unkeepable:
        """Return an error that names the object which cannot be pickled."""
        for path, content in [*contents, *variables.items()]:
            try:
                self._dump(content)
            except Exception as own:
                value = variables.get(path, self._found.get(path, (None,))[0])
                if isinstance(own, pickling.CannotCopy):
                    return Unkeepable(path, f"an object that cannot be saved: {own}")
                # A function or a method is named in place of what it holds, which the program has no name for.
                inner = path
                for slot in next(self._unsaveable({path: value}), ()):
                    if not re.search(r" (closure|default) |\.__self__", slot.path[len(path) :]):
                        inner, value = slot.path, slot.value
                        break
                instead = _ITERATOR_ADVICE if hasattr(type(value), "__next__") else words().instead
                return Refused(inner, f"an object that cannot be saved: {str(own).rstrip('.')}. {instead}", path)
        return Unkeepable(f"the state of {words().the_loop}", f"impossible to save: {error}")

    def restore(self, state: Packed, needs_all: bool) -> None:
        """Restore a state: fill the objects in place, assign the variables, and verify the checksums.

        Parameters
        ----------
        needs_all
            Whether it is an error if the program has a variable that the saved state lacks.
        """
        saved = self.load(state, self._scratch_placeholder)
        added = [name for name in self._variables() if name not in (*saved.variables, *saved.deleted)]
        if added and needs_all:
            raise Unkeepable(added[0], "not in the saved state")
        self.apply(saved)
        self.verify(saved)

    def verify(self, saved: SavedState, *, only_common: bool = False) -> None:
        """Raise `Unkeepable` unless the state has the saved checksums: all, or those of the paths that still exist."""
        # Compare only the saved variables. A state that was saved after a `break` has fewer than the loop needs.
        now = {name: one for name, one in self._variables().items() if name in saved.variables}
        prints = self._fingerprint(now, saved.prints)
        changed = differing(saved.prints, prints, only_common=only_common)
        changed = [path for path in changed if not (self._is_in_scratch(path) or is_obsolete(path))]
        changed = comparable(changed, now, self._leave_out)
        if changed and TRANSLATED:
            translated = [path for path, one, _ in reach(now, self._leave_out) if id(one) in map(id, TRANSLATED)]
            changed = [path for path in changed if path not in translated]
        if self._moved:
            changed = self._despite_other_owners(changed, now, saved.prints)
        if changed:
            moved = self._realign_buffers(now, saved.prints, prints)
            changed = [path for path in changed if path not in moved]
        if changed:
            raise Unkeepable(
                changed[0],
                f"different after the restart: {self._why_different(changed[0].removesuffix(WITH_ITEMS))}",
            )

    def _despite_other_owners(self, changed: list[str], variables: Mapping[str, object], saved: Prints) -> list[str]:
        """Return the paths that differ in more than their memory. The checksum of a view is only its offset."""
        owners, candidates = self._moved, set(changed)
        for path, value, _ in reach(variables, self._leave_out):
            is_moved = path in candidates and isinstance(value, np.ndarray) and {id(value), id(base_of(value))} & owners
            if is_moved and (0 <= saved.get(path, -1) < _MOST_OFFSET or saved.get(path) == checksum(value)):
                candidates.remove(path)
        return [*self._unequal, *(path for path in changed if path in candidates)]

    def _is_in_scratch(self, path: str) -> bool:
        """Return whether `path` leads to or through a scratch object.

        A state has such paths if it was saved before an adapter declared the object as scratch.
        """
        ends = (found.start() for found in re.finditer(r"[.\[ ]|$", path))
        return any(self._found.get(path[:end], (None, None))[1] is SCRATCH for end in ends)

    def _scratch_placeholder(self, path: str) -> object:
        """Return a placeholder for a saved path that is now within a scratch object. Any other path is an error."""
        if not self._is_in_scratch(path):
            raise Unkeepable(path, "in the saved state, but not in the program")
        return LeftOut(path)

    def _realign_buffers(self, variables: Mapping[str, object], then: Prints, now: Prints) -> set[str]:
        """Shift the data in manually aligned buffers to where their views are now. Return the paths of these views.

        A program may align an array by allocating a larger buffer and taking a view at a suitable offset. After a
        restart the buffer has another address, so the offset differs. The checksum of a view is its offset, so the
        saved checksums (`then`) and the current ones (`now`) give the distance.
        """
        views = collections.defaultdict[str, list[str]](list)
        records = RecordPrints(self._leave_out, self._unchanged_arrays(), then)
        for path, value, _ in walk(variables, records.rules, self._leave_out):
            base = base_of(value) if isinstance(value, np.ndarray) else None
            if base is not None and (records.covers(value) or (path in then and path in now)):
                views[self._paths.get(id(base), "")].append(path)
        moved = set()
        for name, paths in views.items():
            by, *others = {now.get(path, 0) - then.get(path, 0) for path in paths}
            if name.endswith(BASE) and not others and 0 < abs(by) < _ALIGNED and self._found[name][0].flags.carray:
                shift(self._found[name][0], by)
                moved.update(paths)
        return moved

    def load(self, state: Packed, find: Callable[[str], object] | None = None, *, is_own: bool = True) -> SavedState:
        """Unpickle a state. `find` supplies the object for each saved path that the program does not have.

        Unless the state `is_own`, it is that of another rank, whose arrays need not equal those of this one.
        """
        known = self.known() | self._borrowed()

        def absent(path: str) -> object:
            if find is None or is_obsolete(path):
                return {}
            return known[now] if (now := current_path(path)) in known else find(now)

        unpickler = pickling.StateUnpickler(state, known, self._task, find=find and absent)
        unpickler.owners = self._owners if is_own else None
        parts = unpickler.load()
        parts = parts[parts[0] is ... :]  # earlier releases have no `Owners`
        fixed = SavedState._fields.index("hooks")
        saved = SavedState._make((*parts[:fixed], parts[fixed:], unpickler.iterators))
        self._moved = set()
        self._unlike = set() if unpickler.translation is None else unpickler.translation.unlike
        if unpickler.translation:
            saved = self._translated(saved, unpickler.translation)
        return _with_current_paths(saved) if is_from_other_python() else saved

    def _translated(self, saved: SavedState, translation: Translation) -> SavedState:
        classes = {path: cls for path, (cls, _) in saved.outside}
        contents = dict(saved.contents) | {path: content for path, (_, content) in saved.outside}
        self._moved = set(map(id, translation.own.values()))
        self._unequal = list(translation.differing(contents, lambda _, one: checksum(one)))
        contents = translation.contents(contents)
        outside = {
            path: None for path in contents if path in classes or (path in translation.own and path not in self._found)
        }
        return saved._replace(
            contents=[one for one in contents.items() if one[0] not in outside],
            outside=[(path, (classes.get(path), contents[path])) for path in outside],
        )

    def apply(self, saved: SavedState) -> None:
        """Fill the objects in place, and assign the variables. Skip saved paths that the program does not have."""
        refuse_unlike(path for path, _ in (*saved.contents, *saved.outside) if path in self._unlike)
        ended = [one.removeprefix(_ENDED) for one in saved.deleted if one.startswith(_ENDED)]
        ended = [path for path in ended if path in self._found]
        for path in ended:  # the state has the effects already, so they must come before it
            finalize(self._found[path][0])
        if ended:
            self._references.forget([self._loose[path][0] for path in ended])
            self._forget(ended)
        for path, cls in saved.classes:
            if path in self._found:
                self._found[path][0].__class__ = cls
        self._restore_outside(saved)
        self._remade.note_restore()
        self._fill([one for one in saved.contents if one[0] in self._found], saved.iterators)
        for path in [path for path, number in self._first.items() if number is None]:
            self._first[path] = checksum(self._found[path][0])
        for tensor, tables in saved.hooks:
            (kind_of(tensor) or Kind()).set_hooks(tensor, tables)
        cached_results.restore_results(self.outside.cached | self._inner_cached, saved.results)
        self._restore_holdings(saved)
        for of, frame in self._named_frames():
            local = frame.f_code.co_varnames + frame.f_code.co_cellvars + frame.f_code.co_freevars
            own = {name: saved.variables[name + of] for name in local if name + of in saved.variables}
            gone = [name for name in local if name + of in saved.deleted and name not in frame.f_code.co_freevars]
            bind(frame, own if of else own | self._not_kept(frame, [*own, *gone]), gone)

    def _fill(self, contents: Iterable[tuple[str, Any]], iterators: Iterable[tuple[Any, int]]) -> None:
        """Restore objects in place, and then the positions of iterators over them.

        Objects are filled by `Kind.order`, so that those that need the hashes of other objects come last.
        """
        for path, content in sorted(contents, key=lambda one: self._found[one[0]][1].order):
            self._fill_one(path, content)
            self._first.pop(path, None)
        for iterator, index in iterators:
            iterator.__setstate__(index)

    def _fill_one(self, path: str, content: Any) -> None:
        value, kind = self._found[path]
        if not adapter_of(type(value)).is_constant:
            _fill(path, value, kind, content)


def _with_current_paths(saved: SavedState) -> SavedState:
    def moved(pairs: Iterable[tuple[str, Any]]) -> list[tuple[str, Any]]:
        return [(current_path(path), one) for path, one in pairs]

    return saved._replace(
        contents=moved(saved.contents),
        classes=moved(saved.classes),
        variables=dict(moved(saved.variables.items())),
        prints=dict(moved(saved.prints.items())),
        outside=moved(saved.outside),
        names=moved(saved.names),
    )


def bind(frame: types.FrameType, variables: Mapping[str, object], deleted: Sequence[str] = ()) -> None:
    """Assign local variables of a running function, and delete those in `deleted` (on Python 3.11 only)."""
    names = frame.f_locals
    names.update(variables)
    if sys.version_info >= (3, 12):  # these versions would assign None instead of deleting
        deleted = ()
    if sys.version_info < (3, 13):  # in these versions `f_locals` is a copy, which must be written back
        for name in deleted:
            names.pop(name, None)
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(bool(deleted)))


def _refuse_held_locks(found: Found) -> None:
    """Raise `Unkeepable` if a lock is held, which a restart cannot restore."""
    for path, (value, kind) in found.items():
        if kind is LOCK and is_held(value):
            step = words().step
            raise Refused(path, f"a lock that is held across {step}s: release it within the {step}")


def _is_pinned(value: object) -> bool:
    """Return whether an object may be a handle that a kind has made, so that it counts although nothing has it."""
    return type(value) is not np.ndarray or value.nbytes < CONSTANT


def _is_list(value: object, kind: Kind) -> bool:
    return kind is SEQUENCE and type(value) is list


def _has_memory(value: object) -> bool:
    return type(value) is np.ndarray or (kind_of(value) or Kind()).is_tensor


def _growth_of(values: Iterable[object]) -> int:
    adapters = ((adapter_of(type(value)).growth, value) for value in values)
    return sum(growth(value) for growth, value in adapters if growth is not None)


def _may_be_omitted(value: Any) -> bool:
    """Return whether a value is an array that is stored only if it changes."""
    if type(value) is not np.ndarray or base_of(value) is not None or value.dtype.hasobject:
        return False
    return value.nbytes >= CONSTANT or not value.flags.writeable


def content_at(path: str, value: Any, kind: Kind, *, may_borrow: bool = True) -> Any:
    """Return the content of `value`, or raise `Unkeepable` if it cannot be saved.

    With `may_borrow`, the content need not be a copy, so the object must not change until the content has been stored.
    """
    try:
        return kind.borrow(value) if may_borrow else kind.content(value)
    except Exception as error:
        if kind.is_given:
            raise Unkeepable(path, f"an object that cannot be saved: {error}") from error
        raise Refused(path, f"an object that cannot be saved now: {error}. {words().instead}") from error


def _fill(path: str, value: Any, kind: Kind, content: Any) -> None:
    try:
        kind.fill(value, content)
    except (TaskgraphError, MemoryError, Unkeepable):
        raise
    except Exception as error:
        why = f"an object of class {full_name(type(value))} that taskgraph cannot restore: {error!r}"
        raise Unkeepable(path, f"{why}. {how_to_save(type(value))}") from error


def of_program(variables: Mapping[str, object]) -> dict[str, object]:
    """Return `variables` without the pseudo-variables for objects that libraries hold, such as open figures."""
    return {name: value for name, value in variables.items() if name not in libraries.holdings}


class _FirstHooks:
    """The hooks that tensors have when a loop begins. `tensors` has each tensor and its kind, by path.

    The setup code registers these hooks again after a restart, so a snapshot refers to them by path.
    """

    def __init__(self, tensors: Mapping[str, tuple[Any, Kind]]) -> None:
        self._first = {path: kind.hooks(tensor) for path, (tensor, kind) in tensors.items()}

    def objects(self) -> Iterator[tuple[str, object]]:
        """Yield the hooks and the dictionaries in which they are registered, each with its path."""
        for path, tables in self._first.items():
            for name, table, hooks in tables:
                yield f"{path}.{name}", table
                yield from ((f"{path}.{name}[#{at}]", hook) for at, (_, hook) in enumerate(hooks))

    def reset(self, tensors: Found) -> None:
        """Give each tensor the hooks that it had when the loop began."""
        for path, (tensor, _) in self.changed(tensors).items():
            tensors[path][1].set_hooks(tensor, self._first[path])

    def changed(self, tensors: Found) -> dict[str, tuple[Any, list[Hooks]]]:
        """Return the tensors whose hooks the loop has changed, with their hooks, by path."""
        now = ((path, tensor, kind.hooks(tensor)) for path, (tensor, kind) in tensors.items())
        return {path: (tensor, hooks) for path, tensor, hooks in now if hooks != self._first.get(path, hooks)}
