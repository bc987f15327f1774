"""The state of a loop over `taskgraph.steps`: the variables of all functions around it, and those of modules.

A process has one task, so nothing is shared, and a variable of a module is saved like any other.
"""

from __future__ import annotations

import inspect
import io
import random
import sys
import types
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

import numpy as np

from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.verdict import Unseen
from taskgraph.core.system.origin import is_of_library, is_of_program
from taskgraph.errors import UsageError
from taskgraph.garbage import without_collections
from taskgraph.loops.steps.id_tables import IdTables
from taskgraph.loops.steps.left_out import places_kept, without_place
from taskgraph.loops.steps.library_variables import LibraryVariables
from taskgraph.loops.steps.omissions import Omissions
from taskgraph.loops.steps.refusals import Culprit, causes_in, without_way_back
from taskgraph.loops.steps.writers import adapt_writers
from taskgraph.loops.variables.by_name import named_in_texts
from taskgraph.loops.variables.covered import cover
from taskgraph.loops.variables.enclosed import Enclosed
from taskgraph.loops.variables.unseen import unseen_in
from taskgraph.state.comparing.excerpts import Excerpts, excerpts_of
from taskgraph.state.cpython.flow import code_within, live_after, set_by_next_step
from taskgraph.state.finding.digest import Prints
from taskgraph.state.finding.entries import Entry, LeftOut, Slot, assign, entries_of, is_ours
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.walk import Among, Refused, Rules, Unkeepable, walk
from taskgraph.state.objects import environment
from taskgraph.state.objects.constants import note_constants
from taskgraph.state.objects.internals import is_foreign_compiled
from taskgraph.state.objects.kinds import SCRATCH
from taskgraph.state.objects.packed import Packed
from taskgraph.state.probes.beside import IfPossible, Unsaved
from taskgraph.state.probes.dry_run import DryRun, views_among
from taskgraph.state.probes.opaque import opaque_among
from taskgraph.state.probes.readings import digests_of_copies
from taskgraph.state.probes.trial_copies import refuse_unrestorable
from taskgraph.state.registry import holdings
from taskgraph.state.registry.adapter import libraries, load_adapters
from taskgraph.state.registry.attributes import ATOMS, attributes_of, is_found_by_name
from taskgraph.state.registry.directories import InSharedDirectory
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.registry.remedies import how_to_save
from taskgraph.state.saving.pickling import NO_TASK, StatePickler, StateUnpickler
from taskgraph.state.saving.snapshot import Found, LoopState, SavedState, content_at
from taskgraph.state.source.globals import Globals, names_in

_PLAIN = (
    int,
    float,
    complex,
    str,
    bytes,
    type(None),
    np.generic,
    np.random.Generator,
    np.random.RandomState,
    random.Random,
)
"""Variables of these types are saved although ``keep=`` does not name them."""


_ITEMS = "the items of the loop"
_MOST_LATE = 64 << 20
"""The size limit in bytes for saving objects that no variable leads to."""

_left_over: dict[str, int] = {}
"""The variables of modules that a loop has assigned and its latest state lacks, by path, each with its value's id.

A resumed program skips the steps that have assigned them. So a later loop cannot count on finding their objects again.
"""


class Variables(LoopState):
    """The variables that the program reads later, and all objects that they lead to.

    Parameters
    ----------
    frame
        The frame that contains the loop.
    keep
        The only objects to save, apart from numbers, texts and generators of random numbers. None: all.
    scratch
        The names of variables to leave out.
    iterator
        What the loop iterates over, if its position is state.
    owners
        The object of a library that makes the steps, and others that its adapter names, by path.

    Raises
    ------
    UsageError
        No variable leads to an object of `keep`, or none has a name of `scratch`.
    Unkeepable
        An object can neither be restored in place nor pickled.
    """

    _try_adapters = staticmethod(refuse_unrestorable)

    def __init__(
        self,
        frame: types.FrameType,
        keep: Sequence[object] | None,
        scratch: Collection[str],
        iterator: object = None,
        owners: Mapping[str, object] | None = None,
    ) -> None:
        self._frames = _frames_of(frame)
        self._scratch = frozenset(scratch)
        self._kept: list[Slot] | None = None
        self._items = [iterator]  # a restore fills the list, and may put a copy into it
        self._late: dict[str, object] = {} if iterator is None or keep is not None else {_ITEMS: self._items}
        self._skips_items = False
        self._left_out = {}
        self._is_owned = bool(owners)
        given = (owners or {}).items()
        self._nameless = [Slot(path, one) for path, one in given if not isinstance(one, IfPossible | Unsaved)]
        self._optional = {path: one.items for path, one in given if isinstance(one, IfPossible)}
        self._watched = [one for _, one in given if isinstance(one, Unsaved)]
        self._late |= self._optional
        self._tables = IdTables()
        load_adapters()
        note_constants()
        self._used = self._used_by_functions(keeps_all=keep is None)
        self._holders = list({id(one.holder): one.holder for one in self._used if one.holder is not None}.values())
        self._look_for_scratch()
        if keep is not None:
            self._kept = self._slots_of(keep)
        super().__init__(self._frames)
        # The setup code may draw numbers without a seed, so only what cannot be restored is left to it.
        self._first = {path: one for path, one in self._first.items() if not self._found[path][0].flags.writeable}
        self._together = [path for path, (_, kind) in self._found.items() if isinstance(kind, InSharedDirectory)]
        self._dry_run = DryRun(self._all_paths())
        self._of_libraries = LibraryVariables(self._codes, self._all_paths(), self._scratch)
        self._omissions = Omissions(self._loose, self._all_paths(), self._enclosed.slots)
        self._copies_before: dict[str, int | None] = {}

    # ---- which variables there are ----

    def _used_by_functions(self, *, keeps_all: bool) -> list[Slot]:
        """Return the variables of modules and classes that functions may use, without their values."""
        used = Globals(str(self._frames[0].f_globals.get("__name__")))
        for frame in self._frames:
            for code in code_within(frame.f_code) if _is_module(frame) else [frame.f_code]:
                used.add_code(code, frame.f_globals)
        values = [one.value for one in (*self._of_frames(), *self._nameless)]
        for _ in range(2):  # objects lead to methods, and these to further variables
            shared = used.values()
            roots = [Slot(str(at), one) for at, one in enumerate([*values, *shared.values()])]
            reached = [one.slot.value for one in entries_of(roots, {}, digests=False).values()]
            used.add_functions(reached)
            if used.values().keys() == shared.keys():
                break
        cover(reached)
        if adapt_writers(reached):
            return self._used_by_functions(keeps_all=keeps_all)
        self._absent = [one for one in self._of_modules() if one.key in used.attributes and one.key not in one.holder]
        self._codes = used.functions | {frame.f_code: frame.f_globals for frame in self._frames}
        for module in [one for one in values if is_found_by_name(one) and is_of_program(one.__name__)]:
            used.add_module(module)
        self.outside = Outside(unlocks_arrays=used.unlocks_arrays)
        slots, changed = [], used.changed()
        for path, (names, name) in used.shared.items():
            if isinstance(names, dict) and name:
                slots.append(Slot(self._path(names, name), None, names, name))
            elif name and (cls := used.classes.get(path.removesuffix(f".{name}"))) is not None:
                slots.append(Slot(path, None, cls, name))
            elif not name and names[name] and not isinstance(names[name], tuple):  # a cell, or a function's attributes
                slots.append(Slot(path, names[name]))
            elif not name and keeps_all and _may_change(path, names[name], changed):
                self._late[path] = names[name]
        modules = {id(names): names for names in used.functions.values()}.values()
        return slots + [Slot(self._path(one, name), None, one, name) for one in modules for name in used.assigned()]

    def _path(self, names: Mapping[str, Any], name: str) -> str:
        """Return the path of a variable of a module."""
        if names is not self._frames[0].f_globals:
            return f"global {names.get('__name__')}.{name}"
        return name if _is_module(self._frames[0]) else f"global {name}"

    def _of_modules(self) -> Iterator[Slot]:
        """Yield the names that the code of the running modules uses, without their values."""
        for frame in filter(_is_module, self._frames):
            names = frame.f_globals
            yield from (Slot(self._path(names, name), None, names, name) for name in frame.f_code.co_names)

    def _of_frames(self) -> Iterator[Slot]:
        for of, frame in self._named_frames():
            values, alive = frame.f_locals, live_after(frame.f_code, frame.f_lasti)
            for name in sorted((alive | named_in_texts(frame, alive)).intersection(values)):
                if _is_module(frame):
                    yield Slot(self._path(values, name), values[name], frame.f_globals, name)
                else:
                    yield Slot(name + of, values[name], frame, name)

    def _slots(self) -> dict[str, Slot]:
        """Return the variables of the state as they are now, by path."""
        found = {one.path: one for one in (*self._of_frames(), *_read(self._used), *self._nameless)}
        found = {path: found[path] for path in sorted(found, key=lambda path: (" " in path, path))}
        found = {path: one for path, one in found.items() if one.key not in self._scratch and _is_state(one)}
        in_tables = self._tables.slots()
        if self._kept is None:
            return found | in_tables
        plain = {path: one for path, one in found.items() if issubclass(type(one.value), _PLAIN)}
        return plain | {one.path: one for one in (*_read(self._kept), *self._nameless)} | in_tables

    def _namespaces(self) -> list[dict[str, Any]]:
        of_classes = (one if isinstance(one, dict) else dict(vars(one)) for one in self._holders)
        return [*super()._namespaces(), *of_classes]

    def _variables(self) -> dict[str, object]:
        hidden = {path: one.kind.content(one) for path, one in libraries.globals.items()}
        hidden |= {environment.NAME: own} if (own := environment.take()) else {}
        return {path: one.value for path, one in self._slots().items()} | hidden | holdings.variables()

    def _find(self, roots: Mapping[str, object]) -> Found:
        """Add the objects that only `_late` leads to, if these can be saved. Checkpoints name others by their paths."""
        roots = {path: one for path, one in roots.items() if _left_over.get(path) != id(one)}
        try:
            found, self._refusal = self._tables.find(roots, super()._find), None
        except Refused as error:  # `take` raises it, when the other causes can be found too
            found = {path: (value, kind) for path, value, kind in walk(roots, Rules(refuses=False))}
            self._refusal = error
        for path, value in list(self._late.items()):
            if (more := _beyond(found, path, value)) is None:
                del self._late[path]
            else:
                found |= more
        self._enclosed = Enclosed(found, self._codes)
        return found | self._enclosed.found

    def _fingerprint(self, variables: Mapping[str, object], saved: Prints | None = None) -> dict[str, int]:
        own = {
            path: one for path, one in variables.items() if path not in libraries.globals and path != environment.NAME
        }
        return super()._fingerprint(own, saved)

    def _look_for_scratch(self) -> None:
        known = {name for frame in self._frames for name in (*frame.f_code.co_varnames, *frame.f_locals)}
        known |= {name for frame in self._frames for name in (*frame.f_code.co_names, *frame.f_globals)}
        known |= {name for name in self._scratch if "." in name and name.partition(".")[0] in sys.modules}
        for name in sorted(self._scratch - known - {one.key for one in self._used}):
            raise UsageError(f"scratch=[{name!r}]: the program has no variable of this name")

    def _slots_of(self, keep: Sequence[object]) -> list[Slot]:
        """Return all variables, attributes and items that refer to some objects. A list stands for its items."""
        entries, slots = entries_of(self._slots().values(), {}, digests=False), {}
        for at, value in enumerate(keep):
            found = [one.slot for one in entries.values() if one.slot.value is value]
            if not found and isinstance(value, np.ndarray) and not value.flags.owndata:  # as a property returns it
                self._nameless.append(Slot(f"keep[{at}]", value))
                continue
            if issubclass(type(value), ATOMS):  # equal numbers may be one object; of variables they are saved anyway
                found = [one for one in found if one.holder is not None]
            elif not found:
                raise UsageError(
                    f"keep[{at}] is a {type(value).__name__} that is not reachable from any variable that is read "
                    "later: assign it to a variable, or list the object that holds it"
                )
            for slot in found:
                while slot.holder is None and slot.parent:
                    slot = entries[slot.parent].slot
                slots[slot.path] = slot
        return list(slots.values())

    # ---- what a snapshot misses ----

    def gaps(self) -> Iterator[Gap]:
        """Yield what a restore would not bring back, as far as can be told before the first step."""
        yield from opaque_among(self._found)
        entries = self._compared()
        yield from self._dry_run.before_steps(entries)
        yield from views_among(entries)
        self._omissions.add_copied(entries)
        self._of_libraries.watch({type(value) for value, _ in self._found.values()} | self._pickled)

    def _compared(self) -> Collection[Entry]:
        """Return the values that a resume compares with the saved ones."""
        return entries_of(self._slots().values(), self._all_paths(), digests=False).values()

    def _note_contents(self, contents: Sequence[tuple[str, Any]]) -> None:
        for gap in self._omissions.changes(contents):
            note_gap(gap)

    def first_changes(self) -> Iterable[Gap]:
        """Look at libraries once after the first steps, so that even the first snapshot sees new arrays change."""
        return () if self._of_libraries.has_seen_steps else self._of_libraries.changes()

    def unsaved_changes(self, *, has_steps: bool) -> Iterator[Gap]:
        """Yield what the steps so far have changed, and a resume from the state just taken would not bring back."""
        if has_steps:
            yield from self._of_libraries.changes()
            self._of_libraries.watch(self._pickled)
            yield from self._dry_run.after_steps(self._pickled, self._compared)
        yield from self._enclosed.changes()
        saved = {id(value) for value, kind in self._found.values() if kind is not SCRATCH} if self._watched else ()
        for one in self._watched:
            yield from one.changes(saved)

    def causes(self, *, has_begun: bool, only: str | None = None) -> list[Culprit]:
        """Return why the state cannot be saved, or only the object with a path, given whether steps have run."""
        contents = list(self._variables().items())
        for path, (value, kind) in self._found.items():
            if not kind.is_given and only in (None, path):
                with suppress(Unkeepable):
                    contents.append((path, content_at(path, value, kind)))
        wanted = [one for one in contents if only in (None, one[0])]
        causes = causes_in(wanted, self._places(), self._all_paths(), has_begun=has_begun)
        named = tuple(one.path + end for one in causes for end in ".[")
        if (first := self._refusal) is not None and not f"{first.path}.".startswith(named):
            causes.insert(0, Culprit.of(first))
        return causes

    def _why_different(self, path: str) -> str:
        if path in self._first:
            return "a read-only array is not saved, and the setup code recreated it with different values"
        value = self._found[path][0] if path in self._found else self._variables().get(path)
        cls = type(value)
        remedy = "" if cls.__module__ in ("builtins", "numpy") else f". {how_to_save(cls)}"
        return f"its copy in the snapshot was not exact{remedy}"

    def _places(self) -> dict[str, Entry]:
        return entries_of(self._roots(), self._all_paths(), digests=False)

    def _roots(self) -> list[Slot]:
        return [*self._slots().values(), *self._enclosed.slots()]

    def places_kept(self) -> AbstractContextManager[None]:
        """Return a context for a restore, after which no place lacks its scratch object."""
        return places_kept(self, self._places)

    # ---- for the comparison of two runs ----

    @without_collections()
    def excerpts(self) -> Excerpts:
        """Return some numbers of each value. All ranks call this, since it calls ``save=``."""
        roots = {one.path: one.value for one in self._roots()}
        for path, one in libraries.globals.items():
            with suppress(UsageError):  # a boundary says so
                roots[path] = one.kind.borrow(one)[0]
        of_libraries = {*(one.path for one in (*self._nameless, *self._enclosed.cells)), *libraries.globals}
        excerpts = excerpts_of(roots, of_libraries=of_libraries, digests=True)
        before, self._copies_before = self._copies_before, {}
        changed = differing(before, self._copies(), only_common=True) if before else ()
        return excerpts | {path: excerpts[path]._replace(has_changed=True) for path in changed if path in excerpts}

    @without_collections()
    def unseen(self) -> Unseen:
        """Return the objects that cannot be read. All ranks call this, since it calls ``save=``.

        Of a library's global state nothing is known but what its registration returns.
        """
        return unseen_in({one.path: one.value for one in self._roots()}).joined(Unseen(list(libraries.globals)))

    def watch_step(self) -> None:
        """Let the next `excerpts` show which compiled objects have changed from now on."""
        self._copies_before = self._copies()

    def _copies(self) -> dict[str, int | None]:
        return digests_of_copies(self._compared()) if any(map(is_foreign_compiled, self._pickled)) else {}

    def names_used(self) -> set[str]:
        """Return the names of the attributes and functions that the code of the program uses."""
        return names_in(self._codes)

    def paths_of_owners(self) -> tuple[str, ...]:
        """Return how the paths begin that lie within the object that makes the steps, and within its further state."""
        names = (name for one in self._nameless for name in (one.path, self._all_paths().get(id(one.value))) if name)
        return tuple(name + end for name in names for end in ".[") if self._is_owned else ()

    # ---- for another number of ranks ----

    def objects(self) -> Found:
        """Return the objects that are restored in place."""
        return dict(self._found)

    def enclosed(self) -> list[Slot]:
        """Return the values that only the closures of libraries lead to."""
        return list(self._enclosed.slots())

    def fill(self, contents: Iterable[tuple[str, Any]], iterators: Iterable[tuple[Any, int]] = ()) -> None:
        """Restore some objects in place, and assign no variable."""
        self._fill(contents, iterators)

    def is_optional(self, path: str) -> bool:
        """Return whether an object is one that the loop can do without, as it can without its iterator."""
        return path.startswith((_ITEMS, *self._optional))

    def left_out(self, path: str) -> LeftOut | None:
        """Return what stands for an object within a scratch object. None: the path leads through none."""
        return LeftOut(path) if self._is_in_scratch(path) else None

    def set_by_next_step(self) -> set[str]:
        """Return the paths of the variables that a step assigns before it reads them."""
        frame = self._frames[0]
        names = set() if self._is_owned else set_by_next_step(frame.f_code, frame.f_lasti)
        return set(names) - {one.path for one in self._used} - named_in_texts(frame, frozenset(frame.f_locals))

    # ---- the items of the loop ----

    @property
    def paths(self) -> Mapping[int, str]:
        """The paths of the objects that are restored in place, by id."""
        return self._all_paths()

    def paths_avoiding(self, skipped: Container[int]) -> dict[int, str]:
        """Return the shortest paths that do not lead through the objects with some ids, by id."""
        roots = {path: one.value for path, one in self._slots().items()}
        return {id(value): path for path, value, _ in walk(roots, Rules(refuses=False), known=Among(skipped))}

    def pickle(self, value: object, most_bytes: int) -> Packed:
        """Return a copy of a value that may refer to these objects. It is empty if there is none of this size."""
        stream, large = _LimitedStream(most_bytes), list[Any]()
        paths, memory = self.paths, [self._found[path][0] for path in self._memory]
        try:
            StatePickler(stream, paths, NO_TASK, large, memory, is_state=True).dump(value)
        except Exception:  # pickle raises errors of any type
            return Packed()
        copy = Packed(stream.getvalue(), tuple(large))
        return copy.frozen() if copy.nbytes <= most_bytes else Packed()

    def unpickle(self, copy: Packed) -> Any:
        """Return the value of such a copy. None: it is empty, or needs what this run does not have."""
        try:
            return StateUnpickler(copy, self.known()).load()
        except Exception:
            return None

    @property
    def iterator(self) -> Any:
        """What the loop iterates over, or None if that is not saved."""
        return self._items[0] if _ITEMS in self._late and not self._skips_items else None

    def skip_iterator(self) -> None:
        """Neither save nor restore the iterator from now on."""
        self._skips_items = True

    def _is_same(self, path: str, value: Any) -> bool:
        return (self._skips_items and path.startswith(_ITEMS)) or super()._is_same(path, value)

    # ---- what `LoopState` does for the variables of functions only ----

    def take(self, *, is_readable: bool = False) -> Packed:
        """Return the state as it is now. If an adapter is collective, all ranks call this."""
        if self._refusal is not None:
            raise self._refusal
        self._tables.refuse_changes()
        self._note_left_over()
        shared = [
            (one, kind)
            for one, kind in filter(None, map(self._found.get, self._together))
            if isinstance(kind, InSharedDirectory)
        ]
        try:
            for value, kind in shared:
                kind.write_together(value)
            return self._take(is_readable=is_readable)
        finally:
            for _, kind in shared:
                kind.written.clear()

    def _note_left_over(self) -> None:
        _left_over.update((one.path, id(one.value)) for one in _read(self._absent))
        for path in _left_over.keys() & self._slots().keys() if _left_over else ():
            del _left_over[path]

    def _take(self, *, is_readable: bool) -> Packed:
        """Return the state. What is not needed for sure, and cannot be saved, is left out from now on."""
        left_out = self._left_out = dict[int, object]()
        try:
            state = super().take(is_readable=is_readable)
        except Unkeepable as error:
            if not self._leave_out_after(error):
                raise
            return self._take(is_readable=is_readable)
        finally:
            self._left_out = {}
        if left_out and (lost := without_place(left_out, self._places(), self._all_paths())):
            raise without_way_back(*lost, self._places())
        return state

    def _leave_out_after(self, error: Unkeepable) -> bool:
        """Go on without the object that cannot be saved or restored, if that is allowed. Return whether it is."""
        if self.iterator is not None and error.holder.startswith(_ITEMS):
            self.skip_iterator()
            return True
        if self._found.get(error.holder, (None, SCRATCH))[1] is SCRATCH:
            return False
        if error.holder in self._enclosed.found:
            paths = [error.holder]
            causes = self.causes(has_begun=True, only=error.holder)
            note_gap(Gap(error.holder.removesuffix(".__dict__"), "not saved", str(causes[0] if causes else error)))
        elif root := next((one for one in self._optional if error.holder.startswith(one)), None):
            paths = [path for path in self._found if path.startswith(root)]
        else:
            return False
        for path in paths:
            self._replace(path, path, SCRATCH)
        return True

    def _fill_one(self, path: str, content: Any) -> None:
        try:
            super()._fill_one(path, content)
        except (Unkeepable, UsageError) as error:
            if path not in self._enclosed.found:
                raise
            note_gap(Gap(path, "impossible to restore", str(error)))

    def entries(self, *, digests: bool = True) -> dict[str, Entry]:
        """Return each value of the state by its path. Without `digests` no array is read."""
        return entries_of(self._roots(), self._all_paths(), digests=digests)

    def assign(self, slot: Slot, value: object) -> None:
        """Let a variable, an attribute or an item refer to a value."""
        if isinstance(slot.holder, type):
            if vars(slot.holder).get(slot.key) is not value:
                setattr(slot.holder, slot.key, value)
        else:
            super().assign(slot, value)

    def apply(self, saved: SavedState) -> None:
        """Fill the objects in place, and assign the variables. What the program does not have is left out."""
        variables = {path: one for path, one in saved.variables.items() if path not in self._scratch}
        contents = [one for one in saved.contents if not (self._skips_items and one[0].startswith(_ITEMS))]
        if self._is_owned:  # the frame has called the library since, so what it no longer needed is needed now
            saved = saved._replace(deleted=[])
        super().apply(saved._replace(variables=variables, contents=contents))
        # The first run has found these variables, because steps that this process has skipped had assigned them.
        self._used += [one for one in self._absent if one.path in variables]
        for slot in (*self._of_modules(), *self._used):
            if slot.path in variables and slot.key not in self._scratch:
                self.assign(slot, variables[slot.path])
            elif slot.path in saved.deleted and isinstance(slot.holder, dict):
                slot.holder.pop(slot.key, None)
        for path in libraries.globals.keys() & variables.keys():
            libraries.globals[path].kind.fill(libraries.globals[path], variables[path])
        if environment.NAME in variables:
            environment.restore(variables[environment.NAME])
        for slot in self._kept or ():
            if slot.parent and slot.path in variables:
                assign(slot.holder, slot.key, variables[slot.path])
        self._of_libraries.begin_again()  # loading a pickle may have made objects that count themselves
        self._omissions.begin_again()


class _LimitedStream(io.BytesIO):
    """Ends a pickle that has become too long."""

    def __init__(self, most_bytes: int) -> None:
        super().__init__()
        self._most_bytes = most_bytes

    def write(self, data: Any, /) -> int:
        if self.tell() > self._most_bytes:
            raise OverflowError
        return super().write(data)


def function_in(frame: types.FrameType) -> types.FunctionType:
    """Return a function that does nothing, and belongs to the module of a frame. It stands for the program."""
    return types.FunctionType((lambda: None).__code__, frame.f_globals)


def _frames_of(frame: types.FrameType) -> list[types.FrameType]:
    """Return a frame, and those of its callers that belong to the program."""
    frames, caller = [frame], frame.f_back
    while caller is not None:
        if is_of_program(caller.f_globals.get("__name__")):
            frames.append(caller)
        caller = caller.f_back
    return frames


def _beyond(found: Found, path: str, value: object) -> Found | None:
    """Return the objects that only a value leads to. None: they cannot be saved, or are too large."""
    paths = {id(one): at for at, (one, _) in found.items()}
    try:
        more: Found = {at: (one, kind) for at, one, kind in walk({path: value}, Rules(), known=Among(paths))}
        paths |= {id(one): at for at, (one, _) in more.items()}
        stream, large = io.BytesIO(), list[Any]()
        pickler = StatePickler(stream, paths, NO_TASK, large, is_state=True)
        pickler.dump([kind.borrow(one) for one, kind in more.values()])
    except Exception:  # pickle raises errors of any type
        return None
    is_small = Packed(stream.getvalue(), tuple(large)).nbytes <= _MOST_LATE
    return more if is_small and not any(opaque_among(more)) else None


def _may_change(path: str, value: Any, changed: Container[str]) -> bool:
    """Return whether a step may change the default arguments of a function, or give it a first attribute."""
    function, _, part = path.rpartition(".")
    if part == "__dict__":
        return function.rpartition(" ")[2].rpartition(".")[2] in changed
    return isinstance(value, tuple) and any(isinstance(one, list | dict | set | np.ndarray) for one in value)


def _is_module(frame: types.FrameType) -> bool:
    return not frame.f_code.co_flags & inspect.CO_OPTIMIZED


def _read(slots: Sequence[Slot]) -> Iterator[Slot]:
    """Yield those of some slots that have a value, with the value that they have now."""
    for slot in slots:
        holder = slot.holder
        if holder is None:
            yield slot
            continue
        if isinstance(holder, types.FrameType):
            holder = holder.f_locals
        elif not isinstance(holder, dict):
            holder = vars(holder) if isinstance(holder, type) else attributes_of(holder)
        if slot.key in holder:
            yield slot._replace(value=holder[slot.key])


def _is_state(slot: Slot) -> bool:
    """Return False for what ``import``, ``def`` and ``class`` have bound in a module, and for Python's own names."""
    if isinstance(slot.holder, types.FrameType | None):
        return not is_ours(slot.value)
    is_defined = issubclass(type(slot.value), type | types.FunctionType | types.BuiltinFunctionType)
    is_defined = is_defined and slot.value.__name__ == slot.key
    if is_defined and is_of_library(slot.value) and "<locals>" in slot.value.__qualname__:
        return True  # a closure that a library has returned, and that happens to have the name of the variable
    return not (is_defined or is_found_by_name(slot.value) or slot.key.startswith("__") or is_ours(slot.value))
