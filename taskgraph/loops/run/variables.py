"""Find, save and restore the state of a loop over ``comm.steps``.

The state has two parts. The first is the live variables of the function that contains the loop, and of its callers up
to the function given to `taskgraph.run`. The second lies *outside* these functions: the task's own version of global
variables and process-wide settings (`PrivateValues`). Of the second part, a snapshot stores only what the task has
changed, and what differed between the processes when the job began.
"""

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
from taskgraph.state.comparing.excerpts import Excerpts, excerpts_of
from taskgraph.state.cpython.flow import live_after
from taskgraph.state.finding.cached_results import OWN_CACHE
from taskgraph.state.finding.digest import Prints, checksum, fingerprint, form_of
from taskgraph.state.finding.entries import Entry, Slot, entries_of
from taskgraph.state.finding.listing import listing
from taskgraph.state.finding.walk import Unkeepable, reach
from taskgraph.state.objects import counters, settings
from taskgraph.state.objects.kinds import BASE
from taskgraph.state.objects.packed import Packed
from taskgraph.state.objects.views import base_of, own_memory
from taskgraph.state.probes.trial_copies import refuse_unrestorable
from taskgraph.state.registry import holdings
from taskgraph.state.registry.adapter import USE_STEPS, adapter_of
from taskgraph.state.registry.directories import InSharedDirectory
from taskgraph.state.saving.pickling import StateUnpickler
from taskgraph.state.saving.snapshot import Found, LoopState, SavedOutside, SavedState, bind, content_at, of_program


class TaskVariables(LoopState):
    """The state of a loop of one task.

    Parameters
    ----------
    frame
        The frame of the function that contains the loop.
    top
        The outermost function whose variables belong to the state.
    private
        Each task's own version of the state outside the function, such as global variables.
    task, outer
        As for `LoopState`.

    Attributes
    ----------
    is_within_step
        Whether the state is being captured during a step's first receive. The live variables are then determined for
        the start of the step, and not for the current instruction.
    """

    outside: SharedObjects

    _try_adapters = staticmethod(refuse_unrestorable)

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
    def found(self) -> Found:
        """The objects that are restored in place, by path."""
        return self._found

    @property
    def callers(self) -> Sequence[types.FrameType]:
        """The frames of the functions that have called the one with the loop."""
        return self._frames[1:]

    def take(self, *, is_readable: bool = False, is_alone: bool = True) -> Packed:
        """Capture the current state. Module-level arrays are copied unless the task `is_alone` in its process."""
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
            # Skip objects that are pickled whole but already tracked by `private`, such as a figure that existed before
            # the job. They are restored part by part.
            if not (adapter_of(type(value)).is_whole and value in private)
        }
        for path in [path for path, (_, kind) in found.items() if isinstance(kind, InSharedDirectory)]:
            raise Unkeepable(path, f"saved by all ranks together. {USE_STEPS}")
        inside = [value for value, _ in found.values()]
        self.outside = SharedObjects(self._top, self._frames, self._leave_out, inside, modules, private)
        return found | counters.of_objects(found)

    def kept_alive(self) -> str | None:
        """See `SharedObjects.kept_alive`."""
        return self.outside.kept_alive(lambda: {str(at): names for at, names in enumerate(self._namespaces())})

    def _tensors(self) -> Found:
        return self._private.tensors | super()._tensors()

    def known(self) -> dict[str, object]:
        """Return the objects that a saved state refers to by their paths."""
        found = {path: value for path, (value, _) in self._found.items()}
        return super().known() | self._private.objects | found

    def _all_paths(self) -> dict[int, str]:
        if len(self._private.objects) != self._num_shared:  # a step has imported a module
            self._num_shared = len(self._private.objects)
            self._paths = {
                id(value): path for path, value in self._private.objects.copy().items()
            } | super()._all_paths()
            self._forget_local_paths()
        return super()._all_paths()

    def _forget_local_paths(self) -> None:
        """Forget the paths of objects that other processes lack, so that a snapshot stores copies of them."""
        for path in self._private.only_here:
            if self._paths.get(number := id(self._private.objects[path])) == path:
                del self._paths[number]

    def differs_between_processes(self, path: str) -> bool:
        """Return whether a value at module level was not the same in each process when the job began."""
        return path in self._private.differing

    def _not_kept(self, frame: types.FrameType, kept: list[str]) -> dict[str, object]:
        return not_kept(frame, kept)

    def _variables(self) -> dict[str, object]:
        """Return the live variables, by name. The name of a caller's variable also identifies the caller."""
        found = {}
        for of, frame in self._named_frames():
            values = frame.f_locals
            at = self._start if self.is_within_step and frame is self._frames[0] else frame.f_lasti
            alive = live_after(frame.f_code, at)
            alive |= named_in_texts(frame, alive)
            found.update({name + of: values[name] for name in sorted(alive) if name in values})
        return found | holdings.variables()

    def separate(self, name: str) -> None:
        """Make the arrays reachable from the variable `name` own their memory, if each is the only view of its base.

        `np.linspace` returns such a view. A view cannot be resized in place, as a restore needs to do if the saved
        array has a different number of elements.
        """
        seen = collections.Counter(id(base_of(one)) for one, _ in self._found.values() if isinstance(one, np.ndarray))
        variables = self._variables()
        reached = reach({name: variables[name]} if name in variables else {}, self._leave_out)
        arrays = [one for _, one, _ in reached if isinstance(one, np.ndarray)]
        for array in arrays:
            base = self._paths.get(id(base_of(array)), "")
            if base.endswith(BASE) and seen[id(base_of(array))] == 1:
                own_memory(array)
                self._replace(base, path := self._paths[id(array)], self._found[path][1])
                self._first.pop(base, None)
                self._rows = []  # a snapshot then looks at all of `_found` again

    def copy_of(self, name: str) -> Packed | None:
        """Return a copy of the variable `name` and all objects reachable from it, or None if it is not a local."""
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
        """Restore variables, and the objects reachable from them, from the results of `copy_of`, given by name."""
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
        """Restore only the objects at `paths` from a result of `copy_of`."""
        unpickler = StateUnpickler(copy, self.known(), self._task)
        contents, _ = unpickler.load()
        self._fill([one for one in contents if one[0] in paths], unpickler.iterators)

    def prints(self) -> Prints:
        """Return a checksum of each object that is reachable from the variables, by path."""
        return fingerprint(of_program(self._variables()), self._leave_out)

    def checksums(self) -> dict[str, tuple[int, int]]:
        """Return two checksums for each variable: one of all content reachable from it, and one of its `form_of`.

        Variables outside the function are included if the task has changed them.
        """
        variables, leave_out = of_program(self._variables()) | _made_outside(self._private), self._leave_out
        return {
            name: (checksum(fingerprint({"": value}, leave_out)), form_of(value, leave_out))
            for name, value in variables.items()
        }

    def excerpts(self) -> Excerpts:
        """Return some numbers of each value that `checksums` covers."""
        return excerpts_of(of_program(self._variables()) | _made_outside(self._private), digests=True)

    @without_collections()
    def entries(self) -> dict[str, Entry]:
        """Return each value of the state by its path, including the global variables that the program uses."""
        variables = self._variables()
        roots = [
            Slot(name + of, variables[name + of], frame, name)
            for of, frame in self._named_frames()
            for name in sorted(frame.f_locals)
            if name + of in variables
        ]
        for path, (names, name) in self.outside.variables.items():
            # An empty name stands for a closure cell, or for the default arguments of a function.
            if name in names and (name or names[name]):
                roots.append(Slot(path, names[name], names if name else None, name))
        return entries_of(roots, self._all_paths())

    def listing(self) -> str:
        """Return a table of all objects that belong to the state."""
        return listing(self._variables(), self._leave_out)

    def _readable(self, variables: Mapping[str, object], outside: Iterable[tuple[str, Any]]) -> dict[str, object]:
        """Return the variables for `load_checkpoint`: the locals, and the globals that contain a changed object."""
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
                if one.kind is OWN_CACHE:  # omit cached results that cannot be pickled: they are recomputed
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
    """Yield `frame` and its callers, up to and including the frame that runs the code `top`."""
    while frame is not None:
        yield frame
        if frame.f_code is top:
            return
        frame = frame.f_back


def _made_outputs(private: PrivateValues, cls: type) -> dict[str, object]:
    """Return the log handlers, filters and streams that the function has created, by path, if they can be saved.

    `cls` is the class of the task. Its instances are skipped in the check, since they are never saved.
    """
    found = {}
    for path, one in own_outputs().items():
        if one not in private and not private.is_shared(one):
            with suppress(Unkeepable):
                collections.deque(reach({path: one}, (cls,)), maxlen=0)
                found[path] = one
    return found


def _made_outside(private: PrivateValues) -> dict[str, object]:
    """Return the objects that the function has assigned to globals or added to global containers, by path."""
    found: dict[str, object] = {}
    for one in private.to_save():
        if names := one.names():
            found.update((one.path + name, value) for name, value in names[0].items())
        elif not adapter_of(type(one.value)).is_whole:
            new = (part for part in one.kind.parts(one.value) if not (part[1] in private or private.is_shared(part[1])))
            found.update((one.path + label, part) for label, part in new)
    return found
