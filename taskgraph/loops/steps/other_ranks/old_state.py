"""Look at what an old rank has saved of a loop, and leave the program as it is.

A saved state refers to the objects that the loop began with by their paths, so only the program can read it. Its
containers are filled in place for a while. Its arrays may have other shapes now, so they are never touched: what the
checkpoint has of one stands in for it. So do new objects for those that this rank has not made.
"""

from __future__ import annotations

import copy
import io
import re
import types
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.steps.other_ranks.registered import array_in
from taskgraph.loops.steps.other_ranks.slabs import shape_in
from taskgraph.loops.steps.variables import Variables
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import Entry, Missing, Shortcuts, Slot, entries_of
from taskgraph.state.finding.walk import CELL, Unkeepable
from taskgraph.state.objects.kinds import BASE, OBJECT, kind_of
from taskgraph.state.objects.reopened import FILE_TO_WRITE
from taskgraph.state.objects.views import base_of
from taskgraph.state.registry.adapter import libraries
from taskgraph.state.registry.attributes import ATOMS
from taskgraph.state.registry.kind import Kind
from taskgraph.state.saving.edits import Start, text_of
from taskgraph.state.saving.pickling import NO_TASK, StatePickler, dumps
from taskgraph.state.saving.register import SavedObject
from taskgraph.state.saving.snapshot import SavedState, content_at

_CONTAINERS = {"list": list, "dict": dict, "set": set}


class Signature(NamedTuple):
    """The digest and the form of an `Entry`."""

    digest: int
    form: str


class _Unknown(types.SimpleNamespace):
    """Stands for an object whose class only its old rank knew."""

    __module__ = "builtins"  # `entries_of` does not look into the objects of taskgraph


class NewState:
    """How the loop begins on this rank.

    Attributes
    ----------
    state, objects, entries
        Its state, the objects in that, and its values.
    texts
        The values that are short enough to print, by path. A restore changes those in `entries`.
    """

    def __init__(self, state: Variables) -> None:
        self.state, self.objects, self.entries = state, state.objects(), state.entries()
        self.paths = {id(value): path for path, value in state.known().items()}
        self.texts = {path: text for path, entry in self.entries.items() if (text := text_of(entry))}
        self._alike = {_pattern(path): value for path, (value, kind) in self.objects.items() if kind is OBJECT}

    def signature(self, path: str) -> Signature | None:
        """Return that of a value, or None if there is no such value."""
        entry = self.entries.get(path)
        return None if entry is None else Signature(entry.digest, entry.form)

    def blank(self, path: str, form: str) -> object:
        """Return an empty object for a path that this rank does not have. Other items of its list show the class."""
        if form != "object":
            return _CONTAINERS[form]() if form in _CONTAINERS else Missing(path)
        cls = type(self._alike.get(_pattern(path)))
        return object.__new__(cls) if is_of_program(cls.__module__) and not hasattr(cls, "__del__") else _Unknown()


class OldState:
    """The values of one old rank. They are valid only within `visit`.

    Attributes
    ----------
    start, began
        How its loop began, and the signature of each value then.
    entries
        The values at the checkpoint.
    paths
        The paths of the objects that its loop began with, by the ids of those that take their places here.
    stored
        The paths of those objects whose content is in the checkpoint.
    closures
        The paths of the variables in the closures of libraries.
    """

    def __init__(self, beginning: NewState, mark: Mark) -> None:
        self._beginning = beginning
        self.start = Start.decode(mark.start)
        self.began = {path: Signature(*one[:2]) for path, one in (self.start.values or {}).items()}
        self._blanks: dict[str, object] = {}
        self._detached: dict[int, object] = {}
        self._unreadable: dict[str, int] = {}
        self._first_names: dict[int, str] = {}
        self._saved = load(beginning.state, mark, self._blank)
        self.stored = {path for path, _ in self._saved.contents}
        self.closures = {slot.path for slot in beginning.state.enclosed() if not slot.parent}
        self.entries: dict[str, Entry] = {}
        self.paths: dict[int, str] = {}

    @contextmanager
    def visit(self) -> Iterator[None]:
        """Return the context in which the containers of the program have the content of the old rank."""
        state, objects = self._beginning.state, self._beginning.objects
        in_place = [(path, content) for path, content in self._saved.contents if self._take(path, content)]
        before = [(path, content_at(path, *objects[path], may_borrow=False)) for path, _ in in_place]
        try:
            state.fill(in_place, self._saved.iterators)
            self._list_entries()
            yield
        finally:
            state.fill([one for one in before if one[1] is not None])

    def _blank(self, path: str) -> object:
        if path not in self._blanks:
            began = self.began.get(self._entry_of(path))
            self._blanks[path] = self._beginning.blank(path, began.form if began else "")
        return self._blanks[path]

    def _take(self, path: str, content: Any) -> bool:
        """Make a content readable. Return True if it has to be filled into the object of the program for that."""
        state, objects = self._beginning.state, self._beginning.objects
        if state.is_optional(path):
            return False
        value, kind = objects.get(path) or (self._blank(path), None)
        if kind is None and not isinstance(value, Missing):
            (kind_of(value) or Kind()).fill(value, content)
            return False
        of_data = kind or (kind_of(content[0]) if type(content) is tuple and content else None) or Kind()
        if (detached := of_data.detached(content)) is not None:
            self._detached[id(value)] = detached
            return False
        if kind is not None and not (kind.is_given or kind is FILE_TO_WRITE or self.has_other_shape(path)):
            return True
        self._unreadable[path] = _digest_of_pickle(content)
        return False

    def _entry_of(self, origin: str) -> str:
        """Return the path of the entry for an object, given the path by which the saved state refers to it.

        The two are the same except in a closure, where they are swapped. There ``f closure x`` is the entry of the
        cell and the path of the object in it, and ``f closure x (cell)`` is the reverse.
        """
        if origin.endswith(CELL):
            return origin.removesuffix(CELL)
        return origin + CELL if origin + CELL in self.began else origin

    def initial_text(self, path: str) -> str:
        """Return the initial value of an entry as text, or an empty one if it was not short."""
        return (self.start.values or {}).get(path, (0, "", ""))[2]

    def has_other_shape(self, origin: str) -> bool:
        """Return whether an object has another form on this rank than it had when the old rank's loop began."""
        path = self._entry_of(origin)
        then, now = self.began.get(path), self._beginning.signature(path)
        return then is not None and now is not None and then.form != now.form

    def _list_entries(self) -> None:
        self.paths = self._beginning.paths | {id(value): path for path, value in self._blanks.items()}
        shortcuts = Shortcuts(stand_in=self.stand_in)
        found = entries_of(self.roots(), self.paths, shortcuts=shortcuts)
        reached = {id(one.slot.value) for one in found.values()}
        left = [Slot(path, one) for path, one in self._blanks.items() if id(one) not in reached and path in self.stored]
        found = entries_of(left, self.paths, shortcuts=shortcuts) | found
        self.entries = {path: self._as_saved(one) for path, one in found.items()}
        for path in sorted(found, key=lambda path: path.endswith(BASE)):
            number = id(found[path].slot.value)
            if number in self.paths and (number not in self._first_names or self.paths[number] == path):
                self._first_names[number] = path

    def is_reference(self, path: str) -> bool:
        """Return whether a value is only a further name of an object that the loop began with."""
        return self._first_names.get(id(self.entries[path].slot.value), path) != path

    def roots(self) -> list[Slot]:
        """Return the variables."""
        variables = (one for one in self._saved.variables.items() if one[0] not in libraries.holdings)
        # An older checkpoint does not have the closures of libraries.
        enclosed = (one for one in self._beginning.state.enclosed() if one.parent or one.path in self.began)
        return [*(Slot(*one) for one in variables), *enclosed]

    def _as_saved(self, entry: Entry) -> Entry:
        """Correct the entry of an object that does not have the content of the old rank."""
        origin = self.paths.get(id(entry.slot.value))
        if origin is None or (began := self.began.get(self._entry_of(origin))) is None:
            return entry
        if origin not in self.stored or origin in self._unreadable:
            return entry._replace(digest=self._unreadable.get(origin, began.digest), form=began.form)
        if isinstance(self.stand_in(entry.slot.value), SavedObject):
            return entry._replace(form=began.form)
        return entry

    def stand_in(self, value: Any) -> Any:
        """Return the object that has the saved content of one in `entries`."""
        return self._detached.get(id(value), value)

    def lacks(self, values: Iterable[object]) -> bool:
        """Return whether the checkpoint has none of some objects, as of a large array that the loop has not changed."""
        return all(id(one) in self.paths and self.paths[id(one)] not in self.stored for one in values)

    def numbers(self, value: Any) -> np.ndarray[Any, Any] | None:
        """Return the saved numbers of an array or a tensor. None: the checkpoint does not have them."""
        path, saved = self.paths.get(id(value)), self.stand_in(value)
        if isinstance(saved, SavedObject):
            return array_in(saved.state)
        if path is not None and saved is value:
            saved = self._reshaped(path, value)
        kind = None if saved is None else kind_of(saved)
        return None if kind is None else kind.numbers(saved)

    def _reshaped(self, path: str, view: Any) -> object:
        """Return the saved numbers of a view that has all of its base in another shape, or None."""
        base = base_of(view) if isinstance(view, np.ndarray) else None
        if base is None or not (view.flags.c_contiguous and (view.size, view.dtype) == (base.size, base.dtype)):
            return None
        shape = shape_in(self.began[self._entry_of(path)].form)
        saved = self._detached.get(id(base))
        return saved.reshape(shape) if isinstance(saved, np.ndarray) and saved.size == np.prod(shape) else None

    def pickled(self, path: str, within: Mapping[str, Entry]) -> bytes:
        """Return a pickle of a value, given the entries that belong to it. It has only the paths of other objects.

        Raises
        ------
        Unkeepable
            The checkpoint does not have all of the value.
        """
        own = {id(one.slot.value) for one in within.values()}
        memo: dict[int, Any] = {}
        for inner, entry in within.items():
            value = entry.slot.value
            if (saved := self._saved_copy(inner, value)) is not value:
                memo[id(value)] = saved
        others = {number: one for number, one in self._beginning.paths.items() if number not in own}
        memo |= {id(one): one for one in self._beginning.state.known().values() if id(one) in others}
        stream = io.BytesIO()
        StatePickler(stream, others, NO_TASK, None).dump(copy.deepcopy(self.entries[path].slot.value, memo))
        return stream.getvalue()

    def _saved_copy(self, path: str, value: Any) -> object:
        origin, saved = self.paths.get(id(value)), self.stand_in(value)
        if issubclass(type(value), ATOMS) or origin is None or saved is not value:
            return saved.state if isinstance(saved, SavedObject) else saved
        if isinstance(value, np.ndarray) and (reshaped := self._reshaped(origin, value)) is not None:
            return reshaped
        is_filled = origin in self.stored and origin not in self._unreadable and not isinstance(value, _Unknown)
        is_view = isinstance(value, np.ndarray) and base_of(value) is not None
        if is_filled or not (origin in self.stored or is_view or self.begins_otherwise(self._entry_of(origin))):
            return value
        raise Unkeepable(path, "created before the loop, and cannot be rebuilt from the checkpoint alone")

    def begins_otherwise(self, path: str) -> bool:
        """Return whether the loop begins with another value on this rank than it did on the old one."""
        return self.began.get(path) != self._beginning.signature(path)


def load(state: Variables, mark: Mark, find: Any) -> SavedState:
    """Unpickle the state of a mark. Raises Unkeepable."""
    try:
        return state.load(mark.state, find, is_own=False)
    except Exception as error:  # such as of a view that the loop has made of an array which is shorter now
        raise Unkeepable("the checkpoint", f"impossible to read on another number of ranks: {error}") from error


def _pattern(path: str) -> str:
    return re.sub(r"\d+", "", path)


def _digest_of_pickle(content: object) -> int:
    try:
        return checksum(dumps(content))
    except Exception:  # it counts as different on each rank
        return id(content)
