"""Build, update, save and restore a replicated object, once for all tasks of a process (`tasks.replicated`)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, cast

import numpy as np

from taskgraph._native.state.generators import Stream
from taskgraph.config import Config
from taskgraph.core.protocol.paths import differing
from taskgraph.core.replicas import copy_of_part
from taskgraph.core.snapshots.samples import Sample
from taskgraph.core.tasks.framework import Framework, ObjectParts, ReplicatedState, Stored
from taskgraph.core.tasks.task import Task
from taskgraph.errors import UsageError
from taskgraph.graph.objects import ObjectState, comparable_digests
from taskgraph.graph.random_streams import call_apart, call_seeded, seed_of
from taskgraph.graph.wording import explained
from taskgraph.ids import Epoch, ReplicatedId, TaskId
from taskgraph.state.finding.entries import Missing, assign
from taskgraph.state.objects import finalizers
from taskgraph.state.objects.kinds import is_data
from taskgraph.state.registry.attributes import ATOMS, attributes_of
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.saving.edits import Merge, Start
from taskgraph.state.saving.other_python import naming_pythons
from taskgraph.state.saving.pickling import NO_TASK
from taskgraph.state.saving.snapshot import SavedState


class _Replaceable(ObjectState):
    """The state of one name, to which an update may assign another object."""

    _first_finalizer: int

    def __init__(self, name: str, value: object) -> None:
        super().__init__(NO_TASK, None, {name: value})
        self.variables, self._num_built = self._objects, len(self.found)
        self._first_finalizer, self.references = finalizers.next_number(), self._references

    def _namespaces(self) -> list[dict[str, Any]]:
        return [self._objects]

    @property
    def can_roll_back(self) -> bool:
        """Whether all that `build` has made is still there, and a restore would run no finalizer."""
        classes = self._pickled.union(self._types.values())
        has_finalizers = any(map(finalizers.is_defined_by, classes)) or finalizers.pending_since(self._first_finalizer)
        return len(self.found) == self._num_built and not has_finalizers and super().can_roll_back

    def apply(self, saved: SavedState) -> None:
        super().apply(saved)
        self.variables.update(saved.variables)


class ReplicatedObject(ReplicatedState):
    """The replica of one process.

    Parameters
    ----------
    of_driver
        The ids of the objects that the driver refers to.
    stream
        The states of the global random generators for its updates. The snapshots of its tasks store them.
    is_edited
        Whether the checkpoint is of another version of the program. What no update has changed then stays as built.

    Attributes
    ----------
    built
        The digests of the object as `build` has returned it.
    conflicts
        The edited values that a restore has replaced, since updates had changed them.

    Raises
    ------
    UsageError
        The object cannot be saved.
    """

    def __init__(
        self,
        replicated: ReplicatedId,
        build: Callable[[], object],
        config: Config,
        of_driver: Container[int],
        stream: Stream | None = None,
        *,
        is_edited: bool = False,
    ) -> None:
        self.id, self._config, self.stream = replicated, config, stream
        self.is_seeded = bool(config.random_streams)
        self.value = call_apart((config.seed, replicated.name), build)
        if atoms := [part for part in self._roots() if isinstance(part, (*ATOMS, np.generic))]:
            raise UsageError(
                f"replicated({replicated.name!r}): build returned {atoms[0]!r:.60}, which no update could change: "
                "return an array, or a dict that holds it"
            )
        with self._explained():
            self._state = _Replaceable(replicated.name, self.value)
            self._state.start = b"" if config.checkpoint is None else Start.of((), self._state).encode()
        self.conflicts: list[str] = []
        self._attributes: dict[TaskId, list[tuple[Task, str, int]]] = {}
        self.saved: ObjectParts | None = None
        self._is_restored, self._is_edited = False, is_edited
        self.last_update: tuple[Epoch, int] | None = None
        with self._explained():
            self._gaps = list(self._state.gaps())
        entries = self._state.entries()
        self.built = comparable_digests(entries)
        self.expected: dict[str, int] | None = {path: entry.digest for path, entry in entries.items()}
        self._as_built: list[bytearray] | None = None
        data = (value for value, _ in self._state.found.values() if is_data(value))
        if is_edited or any(id(value) in of_driver for value in (*self._roots(), *data)):
            with self._explained():
                self._as_built = list(map(copy_of_part, self._state.to_parts(frozenset(), is_readable=False).parts))
        else:  # `discard` needs none of the objects
            self.references = self._state.references

    # ---- the tasks' references ----

    def _roots(self) -> tuple[object, ...]:
        """Return what an attribute of a task may refer to: the object, or an item of a tuple that it has unpacked."""
        return (self.value, *self.value) if isinstance(self.value, tuple) else (self.value,)

    def has(self, value: object) -> bool:
        """Return True if a value is this object, or an item of this tuple."""
        return any(value is root for root in self._roots())

    def parts(self) -> dict[str, object]:
        """Return what a task's own objects may refer to, by path: the object, and what `build` has made within it."""
        now = {f"{self.id.name} now{at or ''}": root for at, root in enumerate(self._roots())}
        return now | {path: value for path, (value, _) in self._state.found.items()}

    def add_task(self, task_id: TaskId, task: Task) -> None:
        """Note the attributes of a task that have to follow when the object is replaced."""
        roots, attributes = list(enumerate(self._roots())), attributes_of(task).items()
        self._attributes[task_id] = [
            (task, name, at) for name, value in attributes for at, root in roots if value is root
        ]

    def note_held(self, values: Iterable[object]) -> None:
        """Note the objects that a task's own state refers to. Those within this one must keep their paths."""
        for value in values:
            if not self.has(value):
                self._state.references.keep(value)

    def _replace(self, value: object) -> None:
        self.value = self._state.variables[self.id.name] = value
        roots = self._roots()
        for attributes in self._attributes.values():
            for task, name, at in attributes:
                assign(task, name, roots[at])

    # ---- for `taskgraph._native.tasks.updates` ----

    def seeded(self, function: partial[object], place: tuple[Epoch, int], has_rng: bool) -> Callable[[], object]:
        """Give an update its random numbers. `place` is its epoch and its number."""
        key = self._config.seed, self.id.name, *place
        if has_rng:
            function = partial(function, rng=np.random.default_rng(seed_of(key)))
        return partial(call_seeded, key, function) if self.is_seeded else function

    def let_go(self) -> None:
        """Let the objects that the next update drops die at once."""
        self._state.let_go()

    def updated(self, result: object) -> None:
        """Take what an update has returned."""
        if result is not None and result is not self.value:
            if type(result) is not type(self.value):
                raise UsageError(
                    f"the update of {self.id.name!r} returned a {type(result).__name__}: return None after a change in "
                    f"place, or the {type(self.value).__name__} that replaces the object"
                )
            self._replace(result)
        if self.expected is not None:
            self.expected = self._state.digests()

    # ---- for the audit ----

    def watch(self) -> None:
        """Look for writes outside of updates, until `findings` ends that."""
        if self.expected is None:
            self.expected = self._state.digests()

    def findings(self, *, goes_on: bool) -> list[Gap]:
        """Return what is not protected, as far as it is new. Unless the next epoch is watched too, stop watching."""
        self.look_for_writes()
        if not goes_on:
            self.expected = None
        gaps, self._gaps = self._gaps, []
        return gaps

    def look_for_writes(self) -> None:
        """Note a gap if the object has changed since its last update."""
        if self.expected is not None and (paths := differing(self.expected, now := self._state.digests())):
            self.expected = now
            why = (
                "replicated state, and was changed outside ctx.update: all tasks of a process see that change, so the "
                "result depends on the number of processes"
            )
            self._gaps.append(Gap(paths[0], why, "Make the change in an update, or undo it within the processor"))

    # ---- snapshots ----

    @property
    def can_roll_back(self) -> bool:
        """Whether `load` can still restore the object."""
        return self._state.can_roll_back

    def digests(self) -> dict[str, int]:
        """Return a checksum of each value that has to be equal in all processes, by path."""
        return comparable_digests(self._state.entries())

    def samples(self) -> dict[str, Sample]:
        """See `ObjectState.samples`."""
        return self._state.samples()

    def sizes(self) -> dict[str, int]:
        """Return each task's share of the size that the object had when it was last saved."""
        return {name: nbytes // len(self.id.group) for name, nbytes in self._state.last_sizes.items()}

    def save(self) -> ObjectParts:
        """Return the state. All tasks get the same parts until the next update, so these are stored once."""
        if self.saved is None:
            with self._explained():
                saved = self._state.to_parts(frozenset(), is_readable=self._config.checkpoint is not None)
            self.saved = saved._replace(shared=range(len(saved.parts)))
        return self.saved

    def adopt(self, kept: Collection[TaskId]) -> None:
        """Enter a generation in which only some of the tasks that refer to the object go on."""
        self._attributes = {task: attributes for task, attributes in self._attributes.items() if task in kept}
        self._is_restored, self.last_update = False, None

    def discard(self) -> None:
        """Undo all updates of an object that belongs to the driver, since the next `build` will return it again."""
        if self._as_built is not None:
            with self._explained():
                self._state.from_parts(self._as_built)

    def load(self, parts: Sequence[Stored]) -> None:
        """Restore the object from the snapshot of a task, unless that of another task has done so."""
        if not self._is_restored:
            self.saved = self.expected = None
            owner = f"the replicated object {self.id.name!r}"
            with self._explained(), naming_pythons(owner, is_from_file=True, is_edited=self._is_edited):
                self._restore(parts)
            self._replace(self._state.variables[self.id.name])
            self._is_restored = True

    def _restore(self, parts: Sequence[Stored]) -> None:
        state = self._state
        start = state.load(state.packed(parts), Missing).settings if self._is_edited else None
        if type(start) is not bytes or start == state.start:  # earlier releases have stored no start
            state.from_parts(parts)
        else:
            self.discard()
            (merge := Merge(state, Start.decode(start))).restore(state.packed(parts), may_rename=True)
            self.conflicts = merge.conflicts

    def _explained(self) -> AbstractContextManager[None]:
        return explained(f"the replicated state {self.id.name!r} cannot be protected")


def replicated_of(framework: Framework) -> list[ReplicatedObject]:
    """Return the replicated objects that a task has asked for."""
    return cast("list[ReplicatedObject]", list(framework._replicated_states.values()))
