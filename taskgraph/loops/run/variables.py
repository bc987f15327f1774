"""The state of a loop over ``comm.steps``: the variables of its functions, and what its task owns of the process."""

from __future__ import annotations

import collections
import types
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from taskgraph.garbage import without_collections
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.process_wide import own_outputs
from taskgraph.loops.run.process.shared import SharedObjects
from taskgraph.loops.run.sandbox.executors import wait_for_calls
from taskgraph.loops.variables.by_name import named_in_texts, not_kept
from taskgraph.state import holdings, settings
from taskgraph.state.adapter import USE_STEPS, adapter_of
from taskgraph.state.cached_results import OWN_CACHE
from taskgraph.state.cpython.flow import live_after
from taskgraph.state.digest import Prints, checksum, fingerprint, form_of
from taskgraph.state.directories import InSharedDirectory
from taskgraph.state.entries import Entry, Slot, entries_of
from taskgraph.state.kinds import BASE
from taskgraph.state.listing import listing
from taskgraph.state.packed import Packed
from taskgraph.state.pickling import StateUnpickler
from taskgraph.state.snapshot import Found, LoopState, SavedOutside, SavedState, bind, content_at, of_program
from taskgraph.state.views import base_of, own_memory
from taskgraph.state.walk import Unkeepable, reach


class TaskVariables(LoopState):
    """The state of a loop of one task.

    Parameters
    ----------
    frame
        The frame of the function that contains the loop.
    top
        The outermost function whose variables belong to the state.
    private
        What the task has outside of its function.
    task, outer
        As for `LoopState`.

    Attributes
    ----------
    is_within_step
        Whether the step has begun, and the variables are those that its start needs.
    """

    outside: SharedObjects

    def __init__(
        self,
        frame: types.FrameType,
        top: types.FunctionType,
        task: object,
        private: PrivateValues,
        outer: LoopState | None = None,
    ) -> None:
        self._top, self._private, self._start = top, private, frame.f_lasti
        self.is_within_step, self._is_alone = False, True
        self._num_shared = len(private.objects)
        super().__init__(list(_up_to(frame, top.__code__)), task, outer)
        self._forget_local_paths()

    @property
    def callers(self) -> Sequence[types.FrameType]:
        """The frames of the functions that have called the one with the loop."""
        return self._frames[1:]

    def take(self, *, is_readable: bool = False, is_alone: bool = True) -> Packed:
        """Return the state as it is now. Unless the task is alone in its process, arrays of modules are copied."""
        wait_for_calls()
        self.outside.look_for_changes()
        self._is_alone = is_alone
        return super().take(is_readable=is_readable)

    def _find(self, roots: Mapping[str, object]) -> Found:
        private, modules = self._private, list[types.ModuleType]()
        roots = {**roots, **_made_outside(private), **_made_outputs(private, type(self._task))}
        found: Found = {
            path: (value, kind)
            for path, value, kind in reach(roots, self._leave_out, modules=modules)
            if not (adapter_of(type(value)).is_whole and value in private)  # a figure is restored part by part
        }
        for path in [path for path, (_, kind) in found.items() if isinstance(kind, InSharedDirectory)]:
            raise Unkeepable(path, f"saved by all ranks together. {USE_STEPS}")
        inside = [value for value, _ in found.values()]
        self.outside = SharedObjects(self._top, self._frames, self._leave_out, inside, modules, private)
        return found

    def _tensors(self) -> Found:
        return self._private.tensors | super()._tensors()

    def known(self) -> dict[str, object]:
        """Return the objects that a saved state refers to by their paths."""
        found = {path: value for path, (value, _) in self._found.items()}
        return super().known() | self._private.objects | found

    def _all_paths(self) -> dict[int, str]:
        if len(self._private.objects) != self._num_shared:  # a step has imported a module
            self._num_shared = len(self._private.objects)
            self._paths = {id(value): path for path, value in self._private.objects.items()} | self._paths
            self._forget_local_paths()
        return self._paths

    def _forget_local_paths(self) -> None:
        for path in self._private.only_here:
            if self._paths.get(number := id(self._private.objects[path])) == path:
                del self._paths[number]

    def differs_between_processes(self, path: str) -> bool:
        """Return whether a value at module level was not the same in each process when the job began."""
        return path in self._private.differing

    def _not_kept(self, frame: types.FrameType, kept: list[str]) -> dict[str, object]:
        return not_kept(frame, kept)

    def _variables(self) -> dict[str, object]:
        """Return the variables that are read later, by name. The name of a caller's variable includes the caller."""
        found = {}
        for of, frame in self._named_frames():
            values = frame.f_locals
            at = self._start if self.is_within_step and frame is self._frames[0] else frame.f_lasti
            alive = live_after(frame.f_code, at)
            alive |= named_in_texts(frame, alive)
            found.update({name + of: values[name] for name in sorted(alive) if name in values})
        return found | holdings.variables()

    def separate(self, name: str) -> None:
        """Let arrays that a variable leads to own their memory, if they are the only views of it.

        `np.linspace` returns such a view. It could not follow if a restored state has another number of elements.
        """
        seen = collections.Counter(id(base_of(one)) for one, _ in self._found.values() if isinstance(one, np.ndarray))
        variables = self._variables()
        reached = reach({name: variables[name]} if name in variables else {}, self._leave_out)
        arrays = [one for _, one, _ in reached if isinstance(one, np.ndarray)]
        for array in arrays:
            base = self._paths.get(id(base_of(array)), "")
            if base.endswith(BASE) and seen[id(base_of(array))] == 1:
                own_memory(array)
                self._found[base] = self._found[self._paths[id(array)]]
                self._first.pop(base, None)

    def copy_of(self, name: str) -> Packed | None:
        """Return a copy of a variable, given by name, and of all objects that it leads to. None: it lies outside."""
        variables = self._variables()
        if name not in variables:
            return None
        value = variables[name]
        reached = {id(one) for _, one, _ in reach({name: value}, self._leave_out)}
        contents = [
            (path, content)
            for path, (one, kind) in self._found.items()
            if id(one) in reached and (content := content_at(path, one, kind)) is not None
        ]
        return self._dump((contents, value)).frozen()

    def assign_copies(self, copies: Mapping[str, Packed]) -> None:
        """Give variables, and the objects that they lead to, the values that they had when they were copied."""
        variables = {}
        for name, copy in copies.items():
            unpickler = StateUnpickler(copy, self.known(), self._task)
            contents, variables[name] = unpickler.load()
            self._fill(contents, unpickler.iterators)
        for of, frame in self._named_frames():
            own = {
                name: variables[name + of] for name in live_after(frame.f_code, frame.f_lasti) if name + of in variables
            }
            bind(frame, own)

    def fill_parts(self, copy: Packed, paths: Container[str]) -> None:
        """Give some of the objects that a variable leads to the content that they had when it was copied."""
        unpickler = StateUnpickler(copy, self.known(), self._task)
        contents, _ = unpickler.load()
        self._fill([one for one in contents if one[0] in paths], unpickler.iterators)

    def prints(self) -> Prints:
        """Return a checksum of each object that the variables lead to, by path."""
        return fingerprint(of_program(self._variables()), self._leave_out)

    def checksums(self) -> dict[str, tuple[int, int]]:
        """Return two checksums of each variable: of all that it leads to, and of its form (`form_of`).

        Variables outside of the function count if the task has changed them.
        """
        variables, leave_out = of_program(self._variables()) | _made_outside(self._private), self._leave_out
        return {
            name: (checksum(fingerprint({"": value}, leave_out)), form_of(value, leave_out))
            for name, value in variables.items()
        }

    @without_collections()
    def entries(self) -> dict[str, Entry]:
        """Return each value of the state by its path, with those outside of the function that the program uses."""
        variables = self._variables()
        roots = [
            Slot(name + of, variables[name + of], frame, name)
            for of, frame in self._named_frames()
            for name in sorted(frame.f_locals)
            if name + of in variables
        ]
        for path, (names, name) in self.outside.variables.items():
            if name in names and (name or names[name]):  # no name: a cell, or the defaults of a function
                roots.append(Slot(path, names[name], names if name else None, name))
        return entries_of(roots, self._all_paths())

    def listing(self) -> str:
        """Return a table of all objects that belong to the state."""
        return listing(self._variables(), self._leave_out)

    def _readable(self, variables: Mapping[str, object], outside: Iterable[tuple[str, Any]]) -> dict[str, object]:
        """Return the variables of the function, and those outside of it that lead to what the task has changed."""
        changed = [path for path, _ in outside] + list(_made_outside(self._private))
        found = of_program(variables)
        for path, (names, name) in self.outside.variables.items():
            within = (f"{path}.", f"{path}[")
            if name and name in names and any(one == path or one.startswith(within) for one in changed):
                found[path] = names[name]
        return found

    def _take_outside(self) -> SavedOutside:
        """Return what the task has changed outside of its function: contents of objects, and variables."""
        contents: list[tuple[str, Any]] = []
        names: list[tuple[str, Any]] = []
        for one in self._private.to_save():
            one.kind.check(one.path, one.value)
            if found := one.names(self._private.differing):
                names.append((one.path, found))
            else:
                content = content_at(one.path, one.value, one.kind, may_borrow=self._is_alone)
                if one.kind is OWN_CACHE:  # what cannot be pickled is computed again
                    content = [part for part in content if self._can_be_kept(part[-1])]
                contents.append((one.path, (one.new_class, content)))
        is_own, first_filters = self._all_paths(), self._private.at_start("warnings.filters")
        return contents, names, settings.take(lambda one: id(one) in is_own, self._private.thread_locals, first_filters)

    def _restore_outside(self, saved: SavedState) -> None:
        known = self._private.objects
        contents, names = ([one for one in some if one[0] in known] for some in (saved.outside, saved.names))
        found = dict(contents)
        for path, (assigned, deleted, tools) in names:
            made = self._private.content_of(path) if tools else {}
            first = self._private.at_start(path) or {}
            all_names = first | assigned | {name: made[name] for name in tools if name in made}
            now = {name: one for name, one in all_names.items() if name not in deleted}
            found[path] = None, now
        self._private.fill(found)
        super()._restore_outside(saved)


def _up_to(frame: types.FrameType | None, top: types.CodeType) -> Iterator[types.FrameType]:
    while frame is not None:
        yield frame
        if frame.f_code is top:
            return
        frame = frame.f_back


def _made_outputs(private: PrivateValues, cls: type) -> dict[str, object]:
    """Return what `own_outputs` finds of the function itself, if it can be kept. `cls` is left out."""
    found = {}
    for path, one in own_outputs().items():
        if one not in private and not private.is_shared(one):
            with suppress(Unkeepable):
                collections.deque(reach({path: one}, (cls,)), maxlen=0)
                found[path] = one
    return found


def _made_outside(private: PrivateValues) -> dict[str, object]:
    """Return what the function itself has put outside of itself, by path."""
    found: dict[str, object] = {}
    for one in private.to_save():
        if names := one.names():
            found.update((one.path + name, value) for name, value in names[0].items())
        elif not adapter_of(type(one.value)).is_whole:
            new = (part for part in one.kind.parts(one.value) if not (part[1] in private or private.is_shared(part[1])))
            found.update((one.path + label, part) for label, part in new)
    return found
