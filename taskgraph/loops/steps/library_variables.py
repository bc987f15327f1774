"""Name the class and module variables that steps change in the libraries that a program uses.

A resume restores the objects of such a library, and leaves its variables as the new process has them. If one of them
numbers the objects, the ids repeat from then on.

Libraries also change caches, flags and statistics all the time, and a warning about these would be noise. So only what
accumulates is named, and only if some code reads it: a counter, a generator of random numbers, a number that keeps
changing, a list that keeps growing, or an array that changes after the first step. New keys of a dictionary are taken
for a cache. In a library without objects in the state, only arrays count. A library with an adapter is not searched,
because the adapter knows what matters.
"""

from __future__ import annotations

import collections
import itertools
import pickle
import re
import sys
import types
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from taskgraph.core.system.origin import imported, is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.loops.variables.within_libraries.search import Scope, Search, SearchResult, package_of
from taskgraph.loops.variables.within_libraries.variable import Attribute
from taskgraph.state.comparing.clocks import is_reading
from taskgraph.state.cpython.use import access_to, use_of
from taskgraph.state.objects.kinds import kind_of
from taskgraph.state.objects.random_state import GENERATOR_TYPES, is_of_process
from taskgraph.state.probes.budget import BUDGET
from taskgraph.state.probes.readings import readings_of
from taskgraph.state.registry.adapter import adapter_of, full_name, libraries
from taskgraph.state.registry.attributes import dict_of
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.remedies import packages_of

MOST_ITEMS = 200
"""Only the first items of a dictionary or a list are watched."""

_CLOCKS = frozenset({"time", "perf_counter", "monotonic", "process_time", "default_timer"})
_NUMBER, _POSITION, _LENGTH, _ARRAY = "number", "position", "length", "array"

Codes = Mapping[types.CodeType, Mapping[str, Any]]
Readings = dict[tuple[object, ...], tuple[str, Any]]
"""What accumulates within a variable: a kind of reading and its value, by the keys that lead there."""


class _Package(NamedTuple):
    """What the search has found in a package, given some of its classes and the functions of the program."""

    classes: frozenset[type] = frozenset()
    program: frozenset[types.CodeType] = frozenset()
    codes: frozenset[types.CodeType] = frozenset()
    variables: tuple[SearchResult, ...] = ()


_packages: dict[str, _Package] = {}
"""All loops of a process share the searches."""


class LibraryVariables:
    """The watched variables of one loop.

    Parameters
    ----------
    program
        The functions of the program, each with the variables of its module.
    saved
        The ids of the objects that are restored in place.
    scratch
        Names that the user has declared as irrelevant.

    Attributes
    ----------
    has_seen_steps
        Whether `changes` has been called since the loop began or resumed.
    """

    def __init__(self, program: Codes, saved: Container[int], scratch: Container[str]) -> None:
        self._program, self._saved, self._scratch = program, saved, scratch
        self._classes: set[type] = set()
        self._with_objects: set[str] = set()
        self._waiting: dict[str, set[type]] = {name: set() for name in _packages_named(program) if _is_searched(name)}
        self._watched: dict[str, tuple[SearchResult, Readings]] = {}
        self._num_changes = collections.Counter[str]()
        self.has_seen_steps = False

    def watch(self, classes: set[type]) -> None:
        """Begin to watch the libraries of some classes of the state."""
        for cls in classes - self._classes:
            for package in () if adapter_of(cls).is_given else packages_of(cls):
                if _is_searched(package):
                    self._with_objects.add(package)
                    self._waiting.setdefault(package, set()).add(cls)
        self._classes |= classes
        for package in sorted(self._waiting, key=lambda name: (name not in self._with_objects, name)):
            known = _packages.get(package, _Package())
            if not (self._waiting[package] <= known.classes and self._program.keys() <= known.program):
                if not BUDGET.has_time():
                    continue
                with BUDGET.spending():
                    known = _packages[package] = _search(package, self._waiting[package] | known.classes, self._program)
            del self._waiting[package]
            for one in known.variables:
                is_saved = id(one.value.owner if isinstance(one.value, Attribute) else one.value) in self._saved
                if not (is_saved or one.path in self._scratch or one.path in self._watched):
                    self._watched[one.path] = one, self._read(one.value)

    def begin_again(self) -> None:
        """Do not count the changes so far."""
        self.has_seen_steps = False
        self._watched = {path: (one, self._read(one.value)) for path, (one, _) in self._watched.items()}

    def changes(self) -> Iterator[Gap]:
        """Yield a gap for each variable that has turned out to be state since the last call."""
        is_set_up, self.has_seen_steps = self.has_seen_steps, True
        for path, (variable, before) in list(self._watched.items()):
            now = self._read(variable.value)
            self._watched[path] = variable, now
            changes = set() if now == before else _changes(before, now)
            if not is_set_up:  # the first step may fill a table
                changes.discard(_ARRAY)
            if package_of(path) not in self._with_objects:
                changes &= {_ARRAY}
            if not changes:
                continue
            self._num_changes[path] += 1
            is_state = self._is_state(variable, changes)
            if is_state is not None:
                del self._watched[path]
            if is_state:
                yield _gap(path, _value_of(variable.value))

    def _is_state(self, variable: SearchResult, changes: Collection[str]) -> bool | None:
        """Return whether a variable with some kinds of changes matters to later steps. None: that is not clear yet."""
        if _POSITION in changes or _ARRAY in changes:
            return True
        name = re.split(r"[. ]", variable.path)[-1]
        codes = [*_packages[variable.path.partition(".")[0]].codes, *self._program]
        access = access_to(name, codes)
        is_statistic = name.isidentifier() and not access.reads  # a default argument has no name to look for
        if is_statistic or (type(_value_of(variable.value)) is float and _is_timer(name, codes)):
            return False
        # A single change may be a library that sets itself up on first use, which it does again after a resume.
        is_counter = _NUMBER in changes and (access.accumulates or variable.module is None)
        return True if is_counter or self._num_changes[variable.path] > 1 else None

    def _read(self, variable: object) -> Readings:
        value = _value_of(variable)
        arrays = readings_of([("", value)], self._saved, only_arrays=True)
        return dict(self._readings(value, ())) | {(_ARRAY, path): (_ARRAY, one) for path, one in arrays.items()}

    def _readings(self, value: Any, keys: tuple[object, ...]) -> Iterator[tuple[tuple[object, ...], tuple[str, Any]]]:
        cls = type(value)
        if cls in (int, float):
            if value == value and not is_reading(value):
                yield keys, (_NUMBER, value)
        elif id(value) in self._saved:
            return
        elif cls is itertools.count:
            yield keys, (_POSITION, repr(value))
        elif cls in GENERATOR_TYPES:
            if (kind := kind_of(value)) is not None and not is_of_process(value):
                yield keys, (_POSITION, pickle.dumps(kind.content(value)))
        elif issubclass(cls, dict) and len(keys) < 2:
            for key, item in list(itertools.islice(dict.items(value), MOST_ITEMS)):
                yield from self._readings(item, (*keys, key if type(key) in (str, int) else id(key)))
        elif cls in (list, collections.deque) and not keys:
            yield keys, (_LENGTH, len(value))
            for at, item in enumerate(list(itertools.islice(value, MOST_ITEMS))):
                yield from self._readings(item, (at,))


def _packages_named(program: Codes) -> set[str]:
    """Return the imported packages whose modules, classes or functions the code of the program names."""
    modules: list[object] = []
    for code, names in program.items():
        modules += use_of(code).imports
        for value in (names[name] for name in use_of(code).names & names.keys()):
            if issubclass(type(value), types.ModuleType):
                modules.append(dict_of(value).get("__name__"))
            elif issubclass(type(value), type | types.FunctionType):
                modules.append(value.__module__)
    return set(map(package_of, modules)) & sys.modules.keys()


def _is_searched(package: str) -> bool:
    return not (package in libraries.adapted or Scope().is_closed(package) or is_of_program(package))


def _value_of(variable: object) -> object:
    if isinstance(variable, types.CellType):
        return None if variable == types.CellType() else variable.cell_contents
    return variable.get() if isinstance(variable, Attribute) else variable


def _is_timer(name: str, codes: Iterable[types.CodeType]) -> bool:
    """Return whether a function that assigns a variable also reads a clock."""
    assigning = (use for use in map(use_of, codes) if name in use.assigned or name in use.assigned_globals)
    return any(use.names & (_CLOCKS - {name}) for use in assigning)


def _changes(before: Readings, now: Readings) -> set[str]:
    """Return the kinds of readings that have changed. Of new ones only a counter counts, as for a first object."""
    changes = set()
    for keys, (what, value) in now.items():
        if keys not in before:
            if what == _POSITION and isinstance(value, str):
                changes.add(what)
        elif before[keys][0] == what and (value > before[keys][1] if what == _LENGTH else value != before[keys][1]):
            changes.add(what)
    return changes


def _search(package: str, classes: Iterable[type], program: Codes) -> _Package:
    """Return the variables of a package that the program, or the methods of some classes, may change."""
    classes = sorted(classes, key=lambda cls: (str(cls.__module__), cls.__qualname__))
    search = Search((), Scope(only=package))
    own: list[SearchResult] = []
    with suppress(Exception):  # the metaclasses of a library may raise anything, and no job shall end because of that
        found = search.from_program(program, {full_name(cls): cls for cls in classes}) + search.from_methods(classes)
        registered = _registered(package)
        own += (one for one in found if one.path.startswith(f"{package}.") and one.path not in registered)
    return _Package(frozenset(classes), frozenset(program), frozenset(search.codes), tuple(own))


def _registered(package: str) -> set[str]:
    """Return the variables of a package that the functions of `taskgraph.register_global` lead to."""
    functions = [function for one in libraries.globals.values() for function in (one.save, one.restore)]
    plain = (getattr(one, "__func__", one) for one in functions)
    own = [one for one in plain if isinstance(one, types.FunctionType) and is_of_program(one.__module__)]
    others = {f"function {at}": one for at, one in enumerate(functions)}
    found = Search((), Scope(only=package)).from_program({one.__code__: one.__globals__ for one in own}, others)
    return {one.path for one in found} | {one.name for one in libraries.globals.values()}


def _gap(path: str, value: object) -> Gap:
    """Return the gap of a variable, with the line that saves it if there is one that is sure to be right.

    `taskgraph.register_global` restores copies. So the line must not save objects that other variables refer to, such
    as a model that is the key of its counter.
    """
    owner, _, name = path.rpartition(".")
    functions = None
    if name in getattr(imported(owner), "__dict__", ()):
        if _is_plain(value):
            functions = f'save=lambda: {path}, restore=lambda value: setattr({owner}, "{name}", value)'
        elif isinstance(value, dict) and _is_plain(list(value.values())):
            restore = f"{path}.update(zip(list({path}), values, strict=True))"
            functions = f"save=lambda: list({path}.values()), restore=lambda values: {restore}"
    save = "Save its numbers with tg.register_global,"
    if functions is not None:
        line = f'tg.register_global("{path}", {functions})'
        save = f"Before the loop, import {path.partition('.')[0]} and write\n    {line}\n "
    remedy = f'{save} or, if the result does not depend on it, pass scratch=["{path}"] to the loop'
    return Gap(path, "a variable of a library that the steps change, and a resume would reset it", remedy)


def _is_plain(value: object, depth: int = 3) -> bool:
    """Return whether a copy of a value is as good as the value."""
    if isinstance(value, dict | list | tuple | collections.deque):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth > 0 and all(_is_plain(one, depth - 1) for one in items)
    return isinstance(value, (int, float, str, bytes, type(None), itertools.count, *GENERATOR_TYPES))
