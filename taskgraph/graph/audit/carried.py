"""Find the unprotected attributes through which a task carries a value from one epoch into a later one.

A failure resets each attribute to the value that it had after `init`. That matters only if epochs have changed the
attribute, and a later epoch reads it before overwriting it. Checksums detect the change, and watching the attribute
until its first use detects the read. A use does not count as a read if its code would recreate the same value when the
attribute is missing, as a lazily computed constant does.
"""

from __future__ import annotations

import ast
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate
from types import CodeType, FrameType
from typing import NamedTuple

from taskgraph.core.protocol.paths import differing, is_within
from taskgraph.core.snapshots.replica import Replica
from taskgraph.graph.audit.advice import Advice
from taskgraph.graph.audit.attribute_watch import AttributeWatch, attributes_of_task, overlook_assignment
from taskgraph.graph.audit.calls import followed
from taskgraph.graph.audit.disk_arrays import DiskArrays
from taskgraph.graph.audit.first_epoch import read_after_epochs
from taskgraph.graph.audit.first_use import Origin, Origins
from taskgraph.graph.audit.helpers import AttributePlace, HelperWatch, place_of
from taskgraph.graph.audit.task_digests import digests_of, only_fills
from taskgraph.ids import Epoch, TaskId
from taskgraph.state.adapter import full_name
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import INTERNAL, are_internal
from taskgraph.state.cpython.attribute_use import AttributeUse, use_of
from taskgraph.state.cpython.bytecode import names_of, occurrences
from taskgraph.state.entries import is_our_module
from taskgraph.state.gaps import Gap
from taskgraph.state.guards import source_of
from taskgraph.state.recipes import FirstUseRecipe, recipe_at

Unused = Mapping[str, tuple[Epoch, list[str]]]
"""The changed attributes that have not been used yet, each with the last boundary before the change and its paths."""

_Load = tuple[str, CodeType, int]
"""An attribute, and the code and offset of an instruction that loads it."""
_MAX_UNUSED_PATHS = 100


class LossCause(NamedTuple):
    """Why an attribute has a different value after a failure, and what to do about it, as in a `Gap`."""

    why: str
    remedy: str


CARRIED = LossCause("carried from one epoch into a later one, and a failure would reset it", "")


class Doubt(NamedTuple):
    """An attribute that epochs change, where the code does not show whether they overwrite it before reading it."""

    name: str
    task: TaskId
    exemption: str

    def __str__(self) -> str:
        return (
            f"does self.{self.name} of task {self.task} carry a value from one epoch into the next? Its code does not "
            "show whether an epoch overwrites it before any read, or would make the same value again. Run the program "
            f"with TASKGRAPH_REHEARSE=1 in one process: if the result changes, protect it; otherwise {self.exemption}"
        )


class InternalDifference(NamedTuple):
    """An attribute that differs between two runs of `init`, but only within an object of a library."""

    name: str
    task: TaskId
    why: str
    exemption: str

    def __str__(self) -> str:
        return (
            f"does init always build the same self.{self.name} for task {self.task}? It is {self.why}. The difference "
            "lies inside a library's object, and may be only padding or an address. If it is built from the same data "
            f"and seeds each time, {self.exemption}; otherwise protect it"
        )


class InternalChange(NamedTuple):
    """An attribute in which epochs have changed only what looks like a library's cache or statistics."""

    name: str
    task: TaskId
    exemption: str

    def __str__(self) -> str:
        return (
            f"does self.{self.name} of task {self.task} carry a value from one epoch into the next? A library has "
            "changed it internally, perhaps only in a cache or a counter. If epochs only query it, "
            f"{self.exemption}; otherwise protect it"
        )


Question = Doubt | InternalDifference | InternalChange
"""A finding that may be harmless. It does not make the job ``NOT PROTECTED``."""


class CarriedValues:
    """Looks for carried values in one task. It is created before this rank's first epoch of the task.

    Parameters
    ----------
    on_news
        Called when there may be new `findings`, with the task's id and the seconds that watching has just taken.

    Attributes
    ----------
    digests
        Computes the task's checksums, and knows which objects are protected.
    """

    def __init__(
        self, replica: Replica, boundary: Epoch, cache: Cache, on_news: Callable[[TaskId, float], None]
    ) -> None:
        self.replica, self.digests = replica, digests_of(replica)
        self._id, self._task, self._on_news = replica.id, replica.task, on_news
        self._saved = replica.saved
        if self._saved:  # whatever a `save` function refers to counts as protected
            self.digests.add_protected(saved.save for saved in self._saved)
        self._first = self._at_boundary = self.digests.of_all(cache)
        self._boundary = boundary
        # These functions may recompute the attributes that they mention from the protected state.
        self._ignored = _names_in((self._task.became_primary, *(saved.load for saved in self._saved)), type(self._task))
        self._differences: dict[str, tuple[set[str], LossCause]] = {}
        self._caches: dict[tuple[str, str], int] = {}
        self._unchanged_at: dict[str, Epoch] = {}
        self._unused: dict[str, tuple[Epoch, list[str]]] = {}
        self._ever_unused: set[str] = set()
        self._stale: dict[str, set[str]] = {}
        self._read: dict[str, set[str]] = {}
        self._questions: dict[str, Question] = {}
        self._seen_loads: set[_Load] = set()
        self._written_before: dict[_Load, set[str]] = {}
        self._watch: AttributeWatch | None = None
        self._in_helpers = HelperWatch(self._on_load_in_helper)
        self._on_disk = DiskArrays(self.digests.disk_arrays)
        self._origins = Origins(self._task, self.digests, self._has_changed)
        self._made: set[tuple[str, str]] = set()  # the attributes and paths that are created on first use
        # The attributes that still refer to the object that `init` assigned to them.
        self._identities = {name: id(value) for name, value in attributes_of_task(self._task).items()}

    def add_difference(self, name: str, paths: set[str], cause: LossCause) -> None:
        """Record paths within an attribute whose values differ in another copy of the task. Call `watch` next."""
        known, earlier_cause = self._differences.get(name, (set(), cause))
        self._differences[name] = known | paths, cause if are_internal(known) else earlier_cause

    def unused(self) -> Unused:
        """Return the changes that have gone a whole epoch without a use. Call this at least one epoch after `watch`.

        An attribute is added at most once, and removed if it returns to its first value, so the result rarely changes.
        """
        stale = self._with_helpers()
        for name in (stale.keys() & self._unchanged_at.keys()) - self._ignored - self._ever_unused:
            self._ever_unused.add(name)
            self._unused[name] = self._unchanged_at[name], sorted(stale[name])[:_MAX_UNUSED_PATHS]
        self._unused = {name: one for name, one in self._unused.items() if name in self._unchanged_at}
        return dict(self._unused)

    def watch(self, boundary: Epoch, cache: Cache) -> None:
        """Find what a failure would change at this boundary, and watch it until its first use."""
        self.stop_watching()
        self._at_boundary = self.digests.of_all(cache)
        changed = differing(self._first, self._at_boundary)
        self._unchanged_at = {name: self._unchanged_at.get(name, self._boundary) for name in changed}
        self._boundary = boundary
        for name in changed:
            if self._identities.get(name) != id(attributes_of_task(self._task).get(name)):
                self._identities.pop(name, None)
        self._stale = {name: paths for name in {*changed, *self._differences} if (paths := self._lost_paths(name))}
        self._on_disk.watch(self.digests.with_disk_arrays)
        if self._stale or self._on_disk.watched:
            for name in self._stale.keys() & read_after_epochs(self._task):
                self._note_read(name, self._stale[name])
            self._seen_loads.clear()
            self._start_watching()
        if self._stale or self._unused:
            self._on_news(self._id, 0.0)

    def _start_watching(self) -> None:
        self._watch = AttributeWatch(self._task, {*self._stale, *self._on_disk.watched}, self._on_access)

    def stop_watching(self) -> None:
        """Leave the task and its class as they were."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
            self._stale = self._with_helpers()
            self._in_helpers.close()

    def _with_helpers(self) -> dict[str, set[str]]:
        """Return the paths that await their first use, including those that are being watched within helpers."""
        stale = {name: paths for name, paths in self._stale.items() if paths}
        for name, paths in self._in_helpers:
            if paths:
                stale[name] = stale.get(name, set()) | paths
        return stale

    def unchecked(self) -> Iterator[tuple[str, str]]:
        """Yield each attribute whose changes no scan can detect, with a warning. Call this between two epochs."""
        for name, cls in self.digests.unreadable.items():
            if name not in self._ignored and not (self._saved and self._is_saved(name)):
                warning = (
                    f"self.{name} of task {self._id} is not checked: taskgraph cannot read its {full_name(cls)}, and "
                    "no recovery or resume restores that. If epochs do not change it, pass it to tg.scratch where it "
                    f"is made. Otherwise the result may be wrong: write {self._advice(name).save_and_load()}"
                )
                yield name, warning

    def findings(self) -> Iterator[tuple[str, Gap | Question]]:
        """Yield each attribute that was read in a state that a failure would destroy. Call this between two epochs."""
        certain, questions = self._read, self._questions
        self._read, self._questions = {}, {}
        read = certain.keys() | questions.keys()
        if read and self._saved:
            self.stop_watching()
            saved = [name for name in self._at_boundary if self._lost_paths(name) and self._is_saved(name)]
            self._ignored.update(saved)
            # Another attribute may have changed only in objects that it shares with these, as an optimizer does with
            # its model.
            self.digests.add_protected(attributes_of_task(self._task)[name] for name in saved)
            read = {name for name in read if self._lost_paths(name)}
            self._stale = {name: lost for name, old in self._stale.items() if (lost := old & self._lost_paths(name))}
            self._start_watching()
        yield from self._on_disk.findings(self._id)
        for name in sorted(read - self._ignored):
            if name in certain:
                gap = self._gap(name, certain[name])
                self._ignored.add(name)
                yield name, gap
            else:
                yield name, questions[name]

    def _changed_paths(self, name: str) -> set[str]:
        """Return the paths within an attribute that epochs have changed.

        A library's private attribute that appeared later and has not changed since is probably a cache. Its path is
        marked as internal.
        """
        if name not in self._at_boundary:
            return set()
        first, now = self._first.get(name, {}), self._at_boundary[name]
        changed = set(differing(first, now))
        if any(path in first or "._" not in path for path in changed if not path.endswith(INTERNAL)):
            return changed
        appeared = [path for path in self.digests.private_paths(name) if path not in first] if changed else []
        cached = {
            path
            for path in changed & now.keys()
            if any(is_within(path, outer) for outer in appeared)
            and self._caches.setdefault((name, path), now[path]) == now[path]
        }
        return (changed - cached) | {path + INTERNAL for path in cached}

    def _lost_paths(self, name: str) -> set[str]:
        """Return the paths within an attribute whose values would be different after a failure."""
        if name in self._ignored or isinstance(getattr(type(self._task), name, None), cached_property):
            return set()
        paths = self._changed_paths(name) | self._differences.get(name, (set(), CARRIED))[0]
        exempt = self.digests.exempt_paths(name, with_protected=bool(self._saved)) if paths else ()
        return {path for path in paths if not any(is_within(path, outer) for outer in exempt)}

    def _on_access(self, name: str, frame: FrameType | None) -> None:
        if not self._is_watched(name):
            return
        if frame is None:
            self._stale[name] = set()
            self._on_disk.watched.pop(name, None)
        elif (load := (name, frame.f_code, frame.f_lasti)) not in self._seen_loads:
            self._seen_loads.add(load)  # each epoch may use one part of an object, while another part stays watched
            if not is_our_module(frame.f_globals.get("__name__", "")):
                began = time.thread_time()
                self._on_load(AttributePlace(name, None, self._task, name), frame, self._stale.get(name, set()))
                self._on_news(self._id, time.thread_time() - began)
        elif self.replica.calls.is_open:  # the same load again, so we have seen how the code uses its arrays on disk
            self._on_disk.watched.pop(name, None)
        if not self._is_watched(name) and self._watch is not None:
            self._stale.pop(name, None)
            self._watch.drop(name)

    def _is_watched(self, name: str) -> bool:
        return bool(self._stale.get(name) or self._on_disk.watched.get(name))

    def _on_load_in_helper(self, place: AttributePlace, frame: FrameType, stale: set[str]) -> None:
        load = place.name + place.path, frame.f_code, frame.f_lasti
        if load not in self._seen_loads and not is_our_module(frame.f_globals.get("__name__", "")):
            self._seen_loads.add(load)
            began = time.thread_time()
            self._on_load(place, frame, stale)
            self._on_news(self._id, time.thread_time() - began)

    def _on_load(self, place: AttributePlace, frame: FrameType, stale: set[str]) -> None:
        """Analyze the load of an attribute, and remove from `stale` the paths that the code overwrites or reads."""
        name, use = place.name, use_of(frame.f_code, frame.f_lasti, place.attribute)
        if use is None or (stale and not use.overwrites and self._is_made_again(place, frame, use)):
            return
        for inner in followed(use, attributes_of_task(place.owner).get(place.attribute), frame):
            is_undecided = inner.is_doubtful
            if stale:
                is_undecided &= not self._on_use(place, inner, (name + place.path, frame.f_code, frame.f_lasti), stale)
            # Only uses within an epoch count, since only epochs are repeated.
            if place.start is None and name in self._on_disk.watched and self.replica.calls.is_open:
                self._on_disk.on_use(name, inner)
            if is_undecided:  # the call has not run yet, so checksums cannot tell what its later reads will see
                break

    def _on_use(self, place: AttributePlace, use: AttributeUse, load: _Load, stale: set[str]) -> bool:
        """Judge the stale paths that a use touches. Return True if all of them now wait for an access in a helper."""
        name, whole = place.name, place.path + "".join(use.labels)
        part = self._known_part(name, (place.path, *use.labels))
        if use.overwrites and "." in whole[len(part) :]:  # a new attribute, which replaces nothing
            return False
        used = {path for path in stale if is_within(path, part)}
        if used and not use.overwrites:
            waiting = self._wait_in_helpers(place, used, part, use if part == whole else None)
            stale -= waiting
            if not (used := used - waiting):
                return True
        if use.is_doubtful:  # keep watching, since a later read may settle the question
            if used:
                self._note_read(name, used, is_certain=False)
            return False
        stale -= used
        if used and not use.overwrites:
            # The epoch may already have overwritten the value through another name, such as a view.
            overwritten = set(differing(self._at_boundary.get(name, {}), self.digests.of_attribute(name)))
            written = self._written_before.setdefault(load, set())  # a later epoch may write the same values again
            written.update(path for path in used if path.removesuffix(INTERNAL) in overwritten)
            if used - written:
                self._note_read(name, used - written)
            if name in self._read:
                stale.clear()
        return False

    def _known_part(self, name: str, labels: Sequence[str]) -> str:
        """Return the path that `labels` lead to, leaving out a final method or array element."""
        known, paths = self._at_boundary.get(name, {}), accumulate(labels, initial="")
        return max((path for path in paths if path in known), key=len, default="")

    def _wait_in_helpers(self, place: AttributePlace, paths: set[str], used: str, use: AttributeUse | None) -> set[str]:
        """Hand the paths that lie within helpers of an attribute over to the `HelperWatch`, and return them."""
        if not any("." in path[len(place.path) :] for path in paths):
            return set()
        helpers = {path: one for path, one in self.digests.helpers(place.name).items() if is_within(path, place.path)}
        places = {path: place_of(place.name, path, helpers, used, use) for path in paths}
        for path, inner in places.items():
            if inner is not None:
                self._in_helpers.add(inner, path)
        return {path for path, inner in places.items() if inner is not None}

    def _is_made_again(self, place: AttributePlace, frame: FrameType, use: AttributeUse) -> bool:
        """Return whether a load is harmless, because its code recreates the attribute if a failure has reset it."""
        if not frame.f_code.co_name.startswith("<") and source_of(frame.f_code) is None:
            return self._may_be_made_again(place, use)
        if (recipe := recipe_at(frame, place.owner, place.attribute)) is None or recipe.guard is None:
            return False
        origin = self._origins.of(recipe, place, self._boundary)
        made = {} if origin is Origin.EPOCHS else self._unchanged_since_made(recipe, place)
        for attribute, (name, paths) in made.items():
            if origin is Origin.UNKNOWN and paths:
                self._note_read(name, paths, is_certain=False)
            self._made.add((name, place.beside(attribute).path))
            if not recipe.is_memo:  # other code may read a memo as a whole
                for within, stale in [*self._stale.items(), *self._in_helpers]:
                    stale -= paths if within == name else set()
        # The guard's test reads no content, so the next use decides. That does not hold for a block of several
        # statements, which may have any one-time effect.
        is_pure = origin is Origin.CONSTANTS or [type(one) for one in recipe.guard.block] == [ast.Assign]
        is_test = is_pure and frame.f_lineno in recipe.guard.test_lines
        if is_test and isinstance(recipe.guard.statement, ast.Assign) and not recipe.is_memo:
            overlook_assignment(place.owner, place.attribute)
        return place.attribute in made or is_test

    def _may_be_made_again(self, place: AttributePlace, use: AttributeUse) -> bool:
        """Guess at `_is_made_again` for code without source, and record a doubt if the answer is yes.

        It is yes for an attribute that was missing or blank after `init`, and has kept the first value that it got.
        """
        first = {path: one for path, one in self._first.get(place.name, {}).items() if is_within(path, place.path)}
        now = self._at_boundary.get(place.name, {})
        if use.updates or place.name in self._differences or not only_fills(first, now, None, False, {}):
            return False
        recipe = FirstUseRecipe(frozenset(), frozenset([place.attribute]), (), has_unknown_inputs=True)
        if is_doubtful := bool(self._unchanged_since_made(recipe, place)) or use.is_test:
            self._note_read(place.name, self._lost_paths(place.name), is_certain=False)
        return is_doubtful

    def _unchanged_since_made(self, recipe: FirstUseRecipe, place: AttributePlace) -> dict[str, tuple[str, set[str]]]:
        """Return the attributes that only a recipe has written, each with its task attribute and its lost paths."""
        found = {}
        for one in map(place.beside, recipe.final):
            now = self._at_boundary.get(one.name, {})
            changed = {path for path in self._changed_paths(one.name) & now.keys() if is_within(path, one.path)}
            changed -= {one.path} if recipe.is_memo else set()  # a long dictionary has one digest, and may grow
            kept = [self._caches.setdefault((one.name, path), now[path]) == now[path] for path in changed]
            if all(kept) and not (recipe.is_memo and changed & self._first.get(one.name, {}).keys()):
                found[one.attribute] = one.name, {p for p in self._lost_paths(one.name) if is_within(p, one.path)}
        return found

    def _has_changed(self, name: str, labels: Sequence[str]) -> bool:
        """Return whether a failure would change a part of an attribute, and no first use would recreate it."""
        part, made = self._known_part(name, labels), [path for within, path in self._made if within == name]
        lost = (path for path in self._lost_paths(name) if is_within(path, part) and not path.endswith(INTERNAL))
        return any(not any(is_within(path, outer) for outer in made) for path in lost)

    def _note_read(self, name: str, paths: set[str], *, is_certain: bool = True) -> None:
        """Note that code reads, or may read, paths within an attribute that a failure would change."""
        exemption = self._advice(name).exempt()
        if are_internal(paths):
            different, cause = self._differences.get(name, (set(), CARRIED))
            if cause is not CARRIED and paths & different:
                self._questions.setdefault(name, InternalDifference(name, self._id, cause.why, exemption))
            else:
                self._questions.setdefault(name, InternalChange(name, self._id, exemption))
        elif is_certain:
            self._read.setdefault(name, set(paths))
        else:
            self._questions[name] = Doubt(name, self._id, exemption)

    def _is_saved(self, name: str) -> bool:
        """Return whether the result of a ``save`` function depends on an attribute, by substituting a placeholder."""
        attributes = attributes_of_task(self._task)
        if name not in attributes:
            return False
        value, before = attributes[name], [bytes(saved.save()) for saved in self._saved]
        self._put(name, _Unusable())
        try:
            with suppress(Exception):  # user code fails on the stand-in with an error of any type
                return [bytes(saved.save()) for saved in self._saved] != before
            return True
        finally:
            self._put(name, value)

    def _put(self, name: str, value: object) -> None:
        """Set an attribute without running any of the task's code."""
        if name in vars(self._task):
            vars(self._task)[name] = value
        else:
            object.__setattr__(self._task, name, value)

    def _gap(self, name: str, read: set[str]) -> Gap:
        subject = f"self.{name} of task {self._id}"
        different, cause = self._differences.get(name, (set(), CARRIED))
        if self.digests.paths_of_files(name) & (self._changed_paths(name) | different):
            why = "a file that epochs write to: a failure would repeat some of the writes, or reopen the file"
            remedy = (
                "Write with ctx.on_commit(function, *arguments), and open the file within that function. If its "
                f"content does not matter, write tg.scratch(self.{name})"
            )
            return Gap(subject, why, remedy)
        if cause is not CARRIED and are_internal(self._changed_paths(name)):
            return Gap(subject, *cause)
        innermost = min((path for path in read if not path.endswith(INTERNAL)), key=lambda path: (len(path), path))
        why = CARRIED.why.replace(", and", f" in self.{name}{innermost}, and") if innermost else CARRIED.why
        return Gap(subject, why, self._advice(name).protect())

    def _advice(self, name: str) -> Advice:
        value = attributes_of_task(self._task).get(name)
        return Advice(name, value, name in self._first, self._identities.get(name) != id(value))


class _Unusable:
    """A placeholder for a value. Any use of it either fails or gives a different result."""

    def __bool__(self) -> bool:
        raise TypeError("this placeholder has no value")


def _names_in(functions: Iterable[object], cls: type) -> set[str]:
    """Return the names that some functions use, and the attributes that the methods of `cls` that they call assign."""
    codes = [code for function in functions if (code := getattr(function, "__code__", None)) is not None]
    names = {name for code in codes for name in code.co_names}
    if not names:
        return names
    for code in codes:  # the list grows
        called = {getattr(getattr(cls, name, None), "__code__", None) for name in code.co_names}
        codes += (one for one in called if one is not None and one not in codes)
    return names | names_of(occurrences(codes, "STORE_ATTR"))
