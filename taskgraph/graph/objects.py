"""Save and restore the objects that a task protects, by the same means as the variables of a loop.

All objects of a task are one pickle, apart from their large values. So an optimizer still refers to the parameters of
its model after a restore, also if the two are protected under different names. The task's protected arrays and
replicated objects are stored apart, and the pickle refers to them by name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from numbers import Number
from types import FrameType, GeneratorType, ModuleType

import numpy as np

from taskgraph.core.snapshots.samples import Sample
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework, ObjectParts, SavedObjects, Stored
from taskgraph.core.tasks.task import Task
from taskgraph.graph.wording import explained
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import Entry, Shortcuts, Slot, digest_of_registered, entries_of, is_within_library
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.walk import Refused, Rules, walk
from taskgraph.state.objects.kinds import BASE, is_data
from taskgraph.state.objects.packed import Large, Packed, Places, from_parts
from taskgraph.state.objects.shared import in_memory_of
from taskgraph.state.probes.dry_run import DryRun, views_among
from taskgraph.state.probes.opaque import opaque_among
from taskgraph.state.probes.trial_copies import refuse_unrestorable
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.repeats.samples import excerpt_of, is_timer
from taskgraph.state.saving.snapshot import Found, LoopState, SavedOutside, SavedState


class ObjectState(LoopState):
    """Some objects by name, and all that they lead to.

    A loop is restored only in a program that has just started. A task is also restored on a rank that survives, over
    the changes of later epochs. So a snapshot may leave out nothing because it is still as `init` has made it.

    Parameters
    ----------
    beside
        Returns the task's other protected state by path. That is restored first, and these objects may refer to it.
        It is asked each time, because a lasting reference to an array would hide that the task has dropped it.

    Attributes
    ----------
    start
        The encoded `taskgraph.state.saving.edits.Start` of the objects, which snapshots then store. Empty if nothing
        needs it.
    """

    _try_adapters = staticmethod(refuse_unrestorable)

    def __init__(
        self,
        task: object,
        framework: Framework | None,
        objects: Mapping[str, object],
        beside: Callable[[], dict[str, object]] = dict,
    ) -> None:
        self._objects, self._beside, self._dropped = dict(objects), beside, set[str]()
        self._places, self._nbytes, self.last_sizes = Places(), 0, dict.fromkeys(objects, 0)
        self.outside = Outside()
        if framework is not None:
            self.outside.objects["(framework)"] = framework
        super().__init__((), task)
        self._first = {path: known for path, known in self._first.items() if not self._found[path][0].flags.writeable}
        self.start = b""

    @property
    def found(self) -> Found:
        """The objects that are restored in place, by path."""
        return self._found

    def entries(self, *, digests: bool = True) -> dict[str, Entry]:
        """Return each value of the state by its path."""
        slots = [Slot(name, value) for name, value in self._objects.items()]
        without_task = Shortcuts(summary=lambda value: 0 if value is self._task else None)
        return entries_of(slots, self._all_paths(), digests=digests, shortcuts=without_task)

    def gaps(self) -> Iterator[Gap]:
        """Yield what a restore would not bring back, as far as can be told before the first epoch."""
        yield from opaque_among(self.found)
        entries = self.entries(digests=False).values()
        yield from DryRun({id(value): path for path, (value, _) in self.found.items()}).before_steps(entries)
        yield from views_among(entries)

    @property
    def can_roll_back(self) -> bool:
        """Whether `from_parts` can still restore the objects. Python cannot revive a generator that has ended."""
        values = (value for value, _ in self.found.values())
        return not any(isinstance(value, GeneratorType) and value.gi_frame is None for value in values)

    def digests(self) -> dict[str, int]:
        """Return a checksum of each protected value, by path."""
        return {path: entry.digest for path, entry in self.entries().items()}

    def samples(self) -> dict[str, Sample]:
        """Return what ``taskgraph check`` compares of each protected value, by path."""
        return samples_among(self.entries())

    def to_parts(self, shared_names: Set[str], *, is_readable: bool) -> ObjectParts:
        """Return the state. With `is_readable` it has a table of paths, by which other programs read a checkpoint."""
        try:
            state = self.take(is_readable=is_readable)
        except Refused:  # an object that the program has dropped may hold arrays that it has donated to a library
            reached = {id(value) for _, value, _ in walk(self._objects, Rules(refuses=False), self._leave_out)}
            self._dropped = {path for path, (value, _) in self._found.items() if id(value) not in reached}
            state = self.take(is_readable=is_readable)
        large = (*state.large, state.table) if is_readable else state.large
        parts = self._places.parts(state._replace(large=large))
        position = {id(part): at for at, part in enumerate(parts)}
        numbers = [position[id(one)] for one in large]
        if abs(state.nbytes - self._nbytes) > state.nbytes / 16:  # finding the sizes takes a walk
            self._nbytes, self.last_sizes = state.nbytes, self.sizes()
        shared = self._shared_among(state.large, shared_names) if shared_names else ()
        return ObjectParts(parts, numbers if is_readable else (), [numbers[at] for at in shared])

    def from_parts(self, parts: Sequence[Stored]) -> None:
        """Restore what `to_parts` has returned."""
        self.restore(self.packed(parts), needs_all=True)

    @staticmethod
    def packed(parts: Sequence[Stored]) -> Packed:
        """Return what `to_parts` has returned in the form that `load` takes."""
        pickled, large = from_parts(parts)
        return Packed(pickled, tuple(np.frombuffer(memoryview(part).toreadonly(), np.uint8) for part in large))

    def _shared_among(self, large: Sequence[Large], names: Set[str]) -> list[int]:
        """Return the indices of the large values that belong to the objects with these names.

        A copy that an adapter has made does not show where it comes from, so it counts as theirs.
        """
        if not (others := self._objects.keys() - names):
            return list(range(len(large)))
        not_theirs = self._among(large, others) - self._among(large, names)
        return [at for at in range(len(large)) if at not in not_theirs]

    def _among(self, large: Sequence[Large], names: Set[str]) -> set[int]:
        reached = walk({name: self._objects[name] for name in names}, Rules(refuses=False), self._leave_out)
        return set(in_memory_of((value for _, value, _ in reached), large))

    def apply(self, saved: SavedState) -> None:
        """Fill the objects in place."""
        for path, cls in self._types.items():
            if type(value := self._found[path][0]) is not cls:
                value.__class__ = cls
        self._hooks.reset(self._tensors())
        self._dropped.clear()
        super().apply(saved)

    def _is_same(self, path: str, value: object) -> bool:
        return path in self._dropped or super()._is_same(path, value)

    def _borrowed(self) -> dict[str, object]:
        return self._beside()

    def _variables(self) -> dict[str, object]:
        return dict(self._objects)

    def _readable(self, variables: Mapping[str, object], outside: object) -> dict[str, object]:
        return dict(variables)

    def _find(self, roots: Mapping[str, object]) -> Found:
        self._leave_out += (Framework, Context)
        return super()._find(self._objects)  # the other roots are generators of the thread, which all tasks share

    def _named_frames(self) -> Iterator[tuple[str, FrameType]]:
        return iter(())

    # The settings of the thread and what libraries hold belong to the process, not to one of its tasks. The start
    # is stored in place of the settings.

    def _take_outside(self) -> SavedOutside:
        return [], [], self.start or None

    def _restore_outside(self, saved: SavedState) -> None:
        pass

    def _restore_holdings(self, saved: SavedState) -> None:
        pass

    def _why_different(self, path: str) -> str:
        return (
            "init must build the same object in every process. If it does, use tg.register to define how this object "
            "is saved"
        )


class ProtectedObjects(SavedObjects):
    """The objects that a task of a ready-made graph has given to `Framework.protect`, or those of an older checkpoint.

    Parameters
    ----------
    beside
        See `ObjectState`.

    Raises
    ------
    UsageError
        An object cannot be restored in place.
    """

    def __init__(
        self,
        task: Task,
        framework: Framework,
        objects: Mapping[str, object],
        beside: Callable[[], dict[str, object]] = dict,
        *,
        is_readable: bool = False,
    ) -> None:
        self._task_id, self._is_readable = framework.task_id, is_readable
        self._shared_names = framework._shared & objects.keys()
        load_adapters()
        with self._explained():
            self._state = ObjectState(task, framework, objects, beside)

    @property
    def can_roll_back(self) -> bool:
        """Whether `load` can still restore the objects."""
        return self._state.can_roll_back

    def digests(self) -> dict[str, int]:
        """Return a checksum of each protected value, by path."""
        return self._state.digests()

    def samples(self) -> dict[str, Sample]:
        """See `ObjectState.samples`."""
        return self._state.samples()

    def comparable_digests(self) -> dict[str, int]:
        """Return those of the `digests` that would be the same in another process."""
        return comparable_digests(self._state.entries())

    def sizes(self) -> dict[str, int]:
        """Return the size of each object when they were last saved."""
        return self._state.last_sizes

    def save(self) -> ObjectParts:
        """Return the state of the objects."""
        with self._explained():
            return self._state.to_parts(self._shared_names, is_readable=self._is_readable)

    def load(self, parts: Sequence[Stored]) -> None:
        """Restore the objects in place."""
        with self._explained():
            self._state.from_parts(parts)

    def _explained(self) -> AbstractContextManager[None]:
        return explained(f"task {self._task_id} cannot protect its objects")


def samples_among(entries: Mapping[str, Entry]) -> dict[str, Sample]:
    """Return what ``taskgraph check`` compares of each value, by path."""
    # Whether a received array is a view depends on where its sender runs. Its base is no value of the program.
    shown = (path for path, one in entries.items() if not (path.endswith(BASE) and _has_numbers(one)))
    return {path: _sample(path, entries)._replace(excerpt=excerpt_of(path, entries)) for path in shown}


def _has_numbers(entry: Entry) -> bool:
    value = entry.slot.value
    return bool(entry.form) and isinstance(value, np.ndarray) and not value.dtype.hasobject


def _sample(path: str, entries: Mapping[str, Entry]) -> Sample:
    entry = entries[path]
    value = entry.slot.value
    if is_timer(path, entries):
        return Sample(None)
    if entry.kind is not None and (digest := digest_of_registered(value)) is not None:
        return Sample(digest)
    if _has_numbers(entry):
        return Sample(checksum(value))
    is_unread = entry.digest == 0 and bool(entry.form) and not (callable(value) or isinstance(value, ModuleType))
    if is_unread:
        return Sample(None)
    is_number = isinstance(value, Number)
    is_array = is_data(value) or hasattr(type(value), "dtype")
    is_opaque = not is_array and ((entry.is_opaque and not is_number) or is_within_library(path, entries))
    return Sample(
        entry.digest,
        repr(value) if type(value) is float or (type(value) is int and abs(value) < 2**128) else "",
        is_opaque,
    )


def comparable_digests(entries: Mapping[str, Entry]) -> dict[str, int]:
    """Return the digests of all arrays, and of the program's own numbers.

    The objects of libraries also hold what differs between processes without harm, such as the hash of a text.
    """
    return {
        path: entry.digest
        for path, entry in entries.items()
        if is_data(entry.slot.value)
        or hasattr(type(entry.slot.value), "dtype")
        or (isinstance(entry.slot.value, Number | list | tuple | dict) and not is_within_library(path, entries))
    }
