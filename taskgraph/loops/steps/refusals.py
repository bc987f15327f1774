"""Explain why the state of a loop cannot be saved. This runs only after a snapshot has failed.

A snapshot fails at the first bad object, and pickle's error does not say where that object is. So that the user can
mend everything at once, `causes_in` looks for all of them:

1. It asks `refuse` about each object of the state. That knows the usual cases, such as an open file.
2. It pickles the state again with a `_Tracer`, which notes each *part* that has no pickle and goes on.
3. It finds the path of each such part, and the *top object* on that path: the one that the user would recognize, and
   can register (see `top_object`).

A state may hold thousands of objects of one class, and one remedy mends them all. So each class is named once.
"""

from __future__ import annotations

import collections
import io
import re
import types
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.loops.steps.left_out import without_place
from taskgraph.state.finding.entries import Entry
from taskgraph.state.finding.walk import Unkeepable, refuse
from taskgraph.state.objects.files import is_file, is_for_reading
from taskgraph.state.objects.kinds import DICT, SCRATCH, reduced
from taskgraph.state.registry.adapter import adapter_of, full_name
from taskgraph.state.registry.attributes import ATOMS, attributes_of, named
from taskgraph.state.registry.remedies import how_to_mend, top_object, without_swig
from taskgraph.state.saving.pickling import NO_TASK, CannotCopy, StatePickler

_MOST_SEARCHED = 100_000
_BEFORE_THE_LOOP = "Create it before the loop, so that a resume recreates it"


class Culprit(NamedTuple):
    """An object that cannot be saved.

    Attributes
    ----------
    why, remedy
        As in a `Gap`.
    """

    path: str
    why: str
    remedy: str = ""

    @classmethod
    def of(cls, error: Unkeepable) -> Culprit:
        """Return the cause that an error names. Its text has the remedy."""
        return cls(error.path, error.why)

    def __str__(self) -> str:
        return f"{self.path} is {self.why}" + (f". {self.remedy}" if self.remedy else "")


def causes_in(
    contents: Iterable[tuple[str, object]], entries: Mapping[str, Entry], known: Mapping[int, str], *, has_begun: bool
) -> list[Culprit]:
    """Return a cause for each class whose objects cannot be saved.

    Parameters
    ----------
    contents
        What a snapshot would pickle, by path.
    entries, known
        The places of the state, and the paths of the objects that are restored in place, by id.
    has_begun
        Whether steps have run, so that these objects are new.
    """

    def object_at(path: str) -> object:
        return entries[path].slot.value if path in entries else None

    found = dict(_refused(entries.values()))
    explained = set(found)  # the classes whose error has its own remedy
    parts_by_top: dict[type, dict[type, str]] = {}  # for the class of each top object: a path for each class of part
    paths = {id(one.slot.value): path for path, one in reversed(list(entries.items()))}
    for holder, content in contents:
        for part, error in _without_pickle(content, known):
            if type(part) in explained:
                continue
            path, owner = (paths[id(part)], None) if id(part) in paths else _search(part, holder, entries)
            path, part = without_swig(path, part, object_at)
            if isinstance(error, CannotCopy):
                found[type(part)] = Culprit(path, f"an object that cannot be saved: {error}")
                explained.add(type(part))
                continue

            top_path, top = top_object(path, part, object_at)
            parts = parts_by_top.setdefault(type(top), {})
            if type(part) in parts:
                continue
            parts[type(part)] = path
            if has_begun and _is_handle(part):
                top_path, top, remedy = path, part, _BEFORE_THE_LOOP
            else:
                # A restore has no object to fill if a step has made it, or if it lies within a library's pickle.
                is_new = has_begun and id(top) not in known
                is_copied = top is part and owner is not None and not is_of_program(type(owner).__module__)
                has_no_place = is_copied or (is_new and without_place({id(top): top}, entries, known) is not None)
                remedy = how_to_mend(type(top), parts, is_made_in_loop=is_new or is_copied, has_place=not has_no_place)
            lack = "that cannot be pickled" if top is part else f"that holds {path}, which cannot be pickled"
            found[type(top)] = Culprit(top_path, f"an object of class {full_name(type(top))} {lack}", remedy)
    return list(found.values())


def _is_handle(value: object) -> bool:
    """Return whether an object is a handle, such as an open HDF5 file. It has no state that ``save=`` could return."""
    adapter = adapter_of(type(value))
    return adapter.is_given and adapter.kind is SCRATCH


def without_way_back(path: str, value: object, entries: Mapping[str, Entry]) -> Unkeepable:
    """Return the error for a scratch object that a restore could not put into its place."""
    owner, name = None, full_name(type(value))
    if path not in entries:
        path, owner = _search(value, "another object", entries)
    if not is_file(type(value)):
        return Unkeepable(
            path,
            f"a scratch {name} that cannot be pickled, and that the setup code does not recreate: add make= to "
            f'tg.register("{name}", scratch=True), a function that returns a new one',
        )
    is_found = type(owner) is not object  # see `_search`
    variable = re.split(r"[.\[]| of ", path.removeprefix("global "))[0] if is_found else "its variable"
    return Unkeepable(
        path,
        f"the open file {getattr(value, 'name', '')}, within an object that is restored as a copy. If that object "
        f"only writes output, exclude it with tg.steps(..., scratch=[{variable!r}]): the file is still rolled back",
    )


def _refused(entries: Iterable[Entry]) -> Iterator[tuple[type, Culprit]]:
    """Yield the objects that a walk refuses, by class. The shortest paths come last, so that a `dict` keeps them."""
    for entry in reversed(list(entries)):
        path, value = entry.slot[:2]
        is_read = is_file(type(value)) and is_for_reading(value)
        try:
            if not (is_read or entry.kind is SCRATCH or adapter_of(type(value)).is_given):
                refuse(path, value)
        except Unkeepable as error:
            yield type(value), Culprit.of(error)


class _Tracer(StatePickler):
    """A pickler that notes in `refused` each object that has no pickle, writes a 0 in its place, and goes on."""

    def __init__(self, known: Mapping[int, str]) -> None:
        super().__init__(io.BytesIO(), known, NO_TASK, [], is_state=True)
        self.left_out = {}
        self.refused: list[tuple[Any, Exception]] = []

    def reducer_override(self, value: Any) -> Any:
        try:
            made = super().reducer_override(value)
            is_plain = not isinstance(value, type | types.FunctionType) and type(value) not in self.dispatch_table
            return reduced(value) if made is NotImplemented and is_plain else made
        except Exception as error:  # classes refuse by exceptions of any type
            self.refused.append((value, error))
            return int, ()


def _without_pickle(content: object, known: Mapping[int, str], depth: int = 4) -> Iterator[tuple[Any, Exception]]:
    """Yield the objects within a content that have no pickle, each with its error.

    If an attribute of such an object has none either, that is the likelier cause, and is yielded instead. This goes
    down at most `depth` levels.
    """
    tracer = _Tracer(known)
    with suppress(Exception):
        tracer.dump(content)
    for value, error in tracer.refused:
        has_parts = depth and not isinstance(error, CannotCopy)
        parts = list(_without_pickle(attributes_of(value), {**known, id(value): ""}, depth - 1)) if has_parts else []
        yield from parts or [(value, error)]


def _search(part: object, holder: str, entries: Mapping[str, Entry]) -> tuple[str, object]:
    """Return the path of a part within an object that is pickled as a whole, and that object.

    If the part is not found, return a description by its `holder`, and a bare `object`.
    """
    wholes = [one.slot for one in entries.values() if one.is_opaque]
    todo = collections.deque[tuple[str, Any, object]]((one.path, one.value, one.value) for one in wholes)
    seen: set[int] = set()
    while todo and len(seen) < _MOST_SEARCHED:
        path, value, owner = todo.popleft()
        if value is part:
            return path, owner
        if id(value) not in seen and not issubclass(type(value), ATOMS):
            seen.add(id(value))
            todo.extend((path + label, one, owner) for label, one in _parts_of(value))
    return f"a part of {holder}", object()


def _parts_of(value: Any) -> Iterable[tuple[str, object]]:
    if issubclass(type(value), dict):
        return DICT.parts(value)
    if type(value) in (list, tuple):
        return ((f"[{at}]", one) for at, one in enumerate(value))
    return named(attributes_of(value))
