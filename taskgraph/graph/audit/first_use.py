"""Decide whether an attribute that a task creates on first use would have the same value if it were created now."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from weakref import WeakKeyDictionary

from taskgraph.graph.audit.helpers import AttributePlace
from taskgraph.graph.audit.task_digests import TaskDigests
from taskgraph.ids import Epoch
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import ContentReader
from taskgraph.state.entries import is_ours
from taskgraph.state.recipes import FirstUseRecipe, Input, data_at, recipes_of

_OF_TASK = (".task_id", ".num_tasks")
"""The constant attributes of a context."""
_OF_EPOCH = ("ins", "outs", "epoch", "ctx")

_read_by_class: WeakKeyDictionary[type, set[tuple[str, ...]]] = WeakKeyDictionary()
"""For each task class, the labels of the task's own attributes that its recipes read."""


class Origin(IntEnum):
    """What a value is computed from. A value gets the highest origin among its inputs."""

    CONSTANTS = 0
    UNKNOWN = 1
    EPOCHS = 2


class Origins:
    """Finds the origins of one task's recipes. It is created before this rank's first epoch of the task.

    Parameters
    ----------
    digests
        Knows which objects are protected.
    has_changed
        Takes an unprotected attribute and labels within it, and returns whether a failure would change that part.
    """

    def __init__(self, task: object, digests: TaskDigests, has_changed: Callable[[str, Sequence[str]], bool]) -> None:
        self._task, self._digests, self._has_changed = task, digests, has_changed
        if type(task) not in _read_by_class:
            inputs = (one for recipe in recipes_of(task).values() if recipe.guard for one in recipe.inputs)
            _read_by_class[type(task)] = {one.labels for one in inputs if one.objects[0] is task}
        self._protected: dict[tuple[str, ...], tuple[int, Epoch | None]] = {}
        """The digest of each protected input, and the boundary at which it was first read, or None if no epoch had
        run."""
        for labels in _read_by_class[type(task)]:
            if (digest := self._digest(task, labels)) is not None:
                self._protected[labels] = digest, None

    def of(self, recipe: FirstUseRecipe, place: AttributePlace, boundary: Epoch) -> Origin:
        """Return the origin of an attribute, in the epoch after a boundary."""
        origins = [self._of_input(one, place, boundary) for one in recipe.inputs]
        origin = max([Origin.UNKNOWN if recipe.has_unknown_inputs else Origin.CONSTANTS, *origins])
        if recipe.guard is None or recipe.guard.is_exact:
            return origin
        # An inexact guard could also be ``if loss < self.best``, which carries state. So it gets the benefit of the
        # doubt only if it reads nothing that may change.
        reads_state = any(self._digest(one.objects[0], one.labels) is not None for one in recipe.inputs)
        return Origin.EPOCHS if origin or reads_state else Origin.UNKNOWN

    def _of_input(self, read: Input, place: AttributePlace, boundary: Epoch) -> Origin:
        root, labels = read.objects[0], read.labels
        if ".ctx" in labels or (read.variable in _OF_EPOCH and not read.is_global) or any(map(is_ours, read.objects)):
            return Origin.CONSTANTS if labels and labels[-1] in _OF_TASK else Origin.EPOCHS
        if (digest := self._digest(root, labels)) is not None:
            key = labels if root is self._task else (place.name, place.path, read.variable, *labels)
            first, since = self._protected.setdefault(key, (digest, boundary))
            if digest != first:
                return Origin.EPOCHS
            # We do not know its value at the time of the first use. If it changes, the next epoch will probably show
            # that.
            return Origin.CONSTANTS if since in (None, boundary) else Origin.UNKNOWN
        if root is self._task and labels:
            has_changed = self._has_changed(labels[0][1:], labels[1:])
        elif root is place.owner and place.start is not None and labels:
            has_changed = self._has_changed(place.name, (place.start, *labels))
        else:  # `SharedValues` looks after global variables
            return Origin.CONSTANTS if read.is_global else Origin.UNKNOWN
        return Origin.EPOCHS if has_changed else Origin.CONSTANTS

    def _digest(self, root: object, labels: Sequence[str]) -> int | None:
        """Return a digest of the value that `labels` lead to, or None if it is not protected."""
        objects = data_at(root, labels)
        if not any(map(self._digests.is_protected, objects)):
            return None
        reader = ContentReader(complete=False, summary=self._without_task, summarized=(), cache=Cache())
        return hash(tuple(digest for _, _, digest in reader.by_path(objects[-1])))

    def _without_task(self, value: object) -> int | None:
        return 0 if value is self._task else None
