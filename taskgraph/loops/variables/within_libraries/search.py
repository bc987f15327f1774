"""Find the variables within libraries that a program may change, by itself or by the functions that it calls.

Nothing is run: the search follows the names in the code. So it finds the same in each process. It finds too much, which
does no harm, because a variable counts only once it has changed.
"""

from __future__ import annotations

import array
import collections
import functools
import itertools
import random
import re
import sys
import threading
import types
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import field
from functools import partial
from typing import Any

import numpy as np

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.loops.variables.within_libraries.variable import MISSING, AnyAttributes, Attribute, Option, guessed
from taskgraph.state.cpython.use import Use, use_of
from taskgraph.state.objects.kinds import is_data
from taskgraph.state.objects.settings import NUMPY_ERRORS
from taskgraph.state.registry.attributes import ATOMS, attributes_of, dict_of, slots_of

MOST_FUNCTIONS = 300
"""The most functions that are read of each library, starting with those nearest to the program."""

_OF_PROCESS = frozenset({
    "taskgraph", "mpi4py", "numpy", "pytest", "_pytest", "hypothesis", "cloudpickle", "psutil", "fsspec", "asyncio",
    "atexit", "concurrent", "importlib", "logging", "multiprocessing", "os", "random", "threading", "warnings",
})  # fmt: skip
"""Libraries whose functions are not read. Other modules keep their options, and the rest belongs to the process."""

_SETTERS = dict.fromkeys(sys.stdlib_module_names - _OF_PROCESS, re.compile("set|add_type"))
"""Of these libraries only functions with such names are read, and what they call in their own module."""

NO_STATE = re.compile(
    r"cach|memo(?!ry)|warn|(^|_)r?lock$|^_?pid$|^__\w+__$|^_abc_|^_assumptions|^_m?hash$|^_lowerings$", re.IGNORECASE
)
"""A guess at the names under which libraries keep what does not matter to a result.

If it is wrong, tasks share the variable and a failure does not restore it, as with all that the search misses.
"""

SET_UP = re.compile("init|load|regist|patch|install|start|set_?up", re.IGNORECASE)
"""Matches the names of flags by which a library records that it has done its one-time setup of the process."""

_KEPT_ELSEWHERE = frozenset({
    "builtins.print", "os.environ", "sys.stdin", "sys.stdout", "sys.stderr", "sys.modules", "sys.meta_path",
    "sys.path_hooks", "sys.path_importer_cache", "warnings.filters", "warnings.showwarning", "tempfile.tempdir",
    "logging.root", "logging.Logger.manager",
})  # fmt: skip

_SEEDS = re.compile("seed|set_random", re.IGNORECASE)

_CONTAINERS = dict, list, set, collections.deque, collections.UserDict, bytearray, array.array
_CHANGED_BY_USE = (
    itertools.count, itertools.cycle, collections.defaultdict, random.Random, np.random.Generator,
    np.random.RandomState, np.random.SeedSequence,
)  # fmt: skip
_CALLED_BY_PYTHON = frozenset(
    f"__{name}__"
    for name in (
        "new", "init", "post_init", "call", "next", "iter", "enter", "exit", "getitem", "setitem", "setattr", "missing",
        "add", "iadd", "sub", "mul", "truediv", "pow", "matmul", "neg",
    )
)  # fmt: skip
_FEW = 32
"""A container with up to this many items is not taken for a table of constants, since it may be changed indirectly."""
_MOST_CALLS = 4
"""A chain of calls from one object to the next is followed this far."""
_IMMUTABLE = 1 << 8
"""The flag of a compiled class to which nobody can assign."""


Setters = Mapping[int, tuple[str, Callable[[], Option]]]
"""The functions that assign options, by id: the name of each, and what makes its option."""


@dataclass
class Scope:
    """How far a search goes into each package.

    Attributes
    ----------
    of_process, setters, kept_elsewhere
        Packages whose functions it does not read, packages of which it reads only functions with certain names, and
        variables that it skips.
    only
        The one package whose functions it reads. None: all others.
    """

    of_process: set[str] = field(default_factory=set)
    setters: dict[str, re.Pattern[str]] = field(default_factory=dict)
    kept_elsewhere: set[str] = field(default_factory=set)
    only: str | None = None
    most_functions: int = MOST_FUNCTIONS

    def is_array(self, value: object) -> bool:
        """Return whether a value is an array or a tensor."""
        is_known = self.only is not None or package_of(type(value).__module__) in ("numpy", *self.setters)
        return is_known and is_data(value)

    def is_closed(self, package: str) -> bool:
        """Return whether the search reads no functions of a package, or only its setters."""
        if self.only not in (None, package) and not is_of_program(package):
            return True
        return any(package in some for some in (_OF_PROCESS, _SETTERS, self.of_process, self.setters))

    def is_kept_elsewhere(self, path: str) -> bool:
        """Return whether the search skips a variable."""
        return path in _KEPT_ELSEWHERE or path in self.kept_elsewhere

    def is_read_whole(self, module: str) -> bool:
        """Return whether the search may read any function of a module."""
        return not (self.is_closed(package_of(module)) or is_of_program(module))

    def is_read(self, function: types.FunctionType, caller: str | None) -> bool:
        """Return whether the search goes on in a function, given the module that calls it or None for the program.

        The function of a decorator counts as the one that it wraps.
        """
        module = function.__module__
        setters = _SETTERS.get(package_of(module)) or self.setters.get(package_of(module))
        if setters is None or self.only is not None:
            return self.is_read_whole(module)
        return caller == module or (caller is None and bool(setters.match(function.__name__)))


class SearchResult(NamedTuple):
    """A variable, or an object that may change in place.

    Attributes
    ----------
    module
        The module whose functions change it. None: the program itself does so.
    """

    path: str
    value: Any
    module: str | None


class _Reader(NamedTuple):
    """The code that has led to an object, and its module. None: that is the program."""

    use: Use
    module: str | None


class Search:
    """A search through libraries, which goes on when the program imports more.

    Parameters
    ----------
    known
        The objects that are saved already.
    setters
        Returns the setters of options that have been imported. None: options are not searched, since reading one calls
        the library.

    Attributes
    ----------
    seeds
        The compiled functions that the program may call to seed a generator, whose state cannot be found.
    codes
        The functions of libraries that it has read.
    """

    def __init__(self, known: Container[object], scope: Scope, setters: Callable[[], Setters] | None = None) -> None:
        self.seeds: set[str] = set()
        self.codes: set[types.CodeType] = set()
        self._known, self._scope = known, scope
        self._has_options, self._known_setters = setters is not None, setters or dict
        self._program = use_of((lambda: None).__code__)  # all its functions together
        self._importers: list[Use] = []
        self._todo: collections.deque[tuple[types.FunctionType, str, object]] = collections.deque()
        self._seen: dict[object, object] = {}  # keeps the objects alive, so that no id is used twice
        self._attributes: dict[tuple[int, str], Attribute] = {}
        self._read = collections.Counter[str]()
        self._found: list[SearchResult] = []
        self._setters = self._known_setters()

    def from_program(
        self, functions: Mapping[types.CodeType, Mapping[str, Any]], objects: Mapping[str, object]
    ) -> list[SearchResult]:
        """Return what more of the program leads to: functions with the variables of their modules, and objects."""
        uses = [(use_of(code), names) for code, names in functions.items()]
        self._importers += [use for use, _ in uses if use.imports]
        self._program = self._program._replace(
            names=self._program.names.union(*(use.names for use, _ in uses)),
            assigned=self._program.assigned.union(*(use.assigned_elsewhere for use, _ in uses)),
        )
        everywhere = _Reader(self._program, None)
        for use, names in uses:
            for path, value in self._roots(use, names):
                self._visit(path, value, _Reader(use, None))
                self._visit(path, value, everywhere)  # the function may pass it on
        for path, value in objects.items():
            self._visit(path, value, everywhere)
        return self._finish()

    def from_import(self, name: str) -> list[SearchResult]:
        """Return what the program uses of a module that has just been imported."""
        self._setters = self._known_setters()
        uses = [use for use in self._importers if any(f"{one}.".startswith(f"{name}.") for one in use.imports)]
        package, _, last = name.rpartition(".")
        if uses or (last in self._program.names and ("named", package) in self._seen):
            for use in (*uses, self._program):
                self._visit(name, sys.modules.get(name), _Reader(use, None))
        return self._finish()

    def from_methods(self, classes: Collection[type]) -> list[SearchResult]:
        """Return what the functions that were read so far lead to, if they call methods of objects of some classes."""
        found: list[SearchResult] = []
        for _ in range(_MOST_CALLS):
            num_read = len(self.codes)
            names = self._program.names.union(*(use_of(code).names for code in self.codes))
            calls = use_of((lambda: None).__code__)._replace(names=names)
            for cls in classes:
                self._visit(_path_of(cls), cls, _Reader(calls, cls.__module__))
            found += self._finish()
            if len(self.codes) == num_read:
                break
        return found

    def _finish(self) -> list[SearchResult]:
        while self._todo:
            self._read_function(*self._todo.popleft())
        found, self._found = self._found, []
        return found

    def _is_new(self, key: object, value: object = None) -> bool:
        is_new = key not in self._seen
        self._seen[key] = value
        return is_new

    def _roots(self, use: Use, names: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
        """Yield the global variables that a function uses, and the modules that it imports."""
        module = str(names.get("__name__"))
        for name in sorted(use.names & names.keys()):
            if is_of_program(module) or not NO_STATE.search(name):
                yield f"{module}.{name}", self._first_value(sys.modules.get(module), name, names[name])
        for name in sorted(use.imports):
            relative = f"{names.get('__package__')}.{name}".rstrip(".")
            yield from ((one, sys.modules.get(one)) for one in (name, name.partition(".")[0], relative))

    def _first_value(self, owner: object, name: str, now: object) -> object:
        """Return the value of a variable before any task has assigned it."""
        known = self._attributes.get((id(owner), name))
        return now if known is None else known.first

    def _read_function(self, function: types.FunctionType, path: str, owner: object) -> None:
        """Visit what a function of a library uses, given the object of a method with its path."""
        module = str(function.__globals__.get("__name__"))
        self._read[package_of(module)] += 1
        if self._read[package_of(module)] > self._scope.most_functions or module not in sys.modules:
            return
        self.codes.add(function.__code__)
        reader = _Reader(use_of(function.__code__), module)
        if "globals" in reader.use.names and reader.use.changes_items:
            self._add_any(module, sys.modules[module], reader)
        for name in sorted(reader.use.assigned_globals):
            self._add_attribute(module, sys.modules[module], name, reader)
        own, roots = f"{module}.{function.__qualname__}", list(self._roots(reader.use, function.__globals__))
        roots += ((f"{own} default {at}", one) for at, one in enumerate(function.__defaults__ or ()))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if cell != types.CellType() and not NO_STATE.search(name):
                roots.append((f"{own} closure {name}", cell.cell_contents))
                if type(cell.cell_contents) in (int, float, bool, type(None)):
                    self._add(f"{own} closure {name}", cell, reader)
        for one in (*roots, (path, owner)):
            self._visit(*one, reader)
        self._call(vars(function).get("__wrapped__"), path, owner, reader)

    def _visit(self, path: str, value: Any, reader: _Reader) -> None:
        """Look at an object that some code uses."""
        cls = type(value)
        is_namespace = issubclass(cls, types.ModuleType | type)
        if (issubclass(cls, ATOMS) and not is_namespace) or self._scope.is_kept_elsewhere(path):
            return
        if not self._is_new((id(value), reader), value):
            return
        if id(value) in self._setters:
            name, make = self._setters[id(value)]
            self._add_option(f"the option of {name}", make, None)
        elif issubclass(cls, _CHANGED_BY_USE):
            self._add(path, value, reader)
        elif issubclass(cls, _CONTAINERS) or self._scope.is_array(value):
            is_small = cls in (dict, list) and len(value) <= _FEW
            is_watched = self._scope.only is not None and is_data(value)  # such as by ``out=``; a look costs little
            if reader.module is None or reader.use.changes_items or is_small or is_watched:
                self._add(path, value, reader)
            for one in (value.values() if cls is dict else value) if is_small else ():
                self._call(one, path, None, reader)
        elif cls is ContextVar and "set" in reader.use.names and not is_of_program(path.rpartition(".")[0]):
            if value.name != NUMPY_ERRORS:
                self._add_option(path, partial(_of_context, value), reader.module)
        else:
            self._call(value, path, None, reader)
            self._visit_attributes(_path_of(value) if is_namespace else path, value, reader)

    def _call(self, value: Any, path: str, owner: object, reader: _Reader) -> None:
        """Read a function later, or those behind a method or a property."""
        cls = type(value)
        if cls is types.FunctionType:
            is_read = self._scope.is_read(value, reader.module)
            if is_read and self._is_new(("call", id(value), id(owner)), (value, owner)):
                self._todo.append((value, path, owner))
        elif cls is types.MethodType:
            self._call(value.__func__, f"{path}.__self__", value.__self__, reader)
        elif cls in _WRAPPERS:
            for name in _WRAPPERS[cls]:
                self._call(getattr(value, name), path, owner, reader)
        if cls in _METHODS and issubclass(type(value.__self__), (*_CHANGED_BY_USE, *_CONTAINERS)):
            self._visit(f"{path}.__self__", value.__self__, reader)

    def _visit_attributes(self, path: str, owner: Any, reader: _Reader) -> None:
        """Look at those attributes of a module, a class or an object whose names some code uses."""
        is_module, is_class = issubclass(type(owner), types.ModuleType), issubclass(type(owner), type)
        package = package_of(path if is_module or is_class else type(owner).__module__)
        is_closed = self._scope.is_closed(package)
        if package == "taskgraph" or (is_closed and (is_module or is_class) and not _is_within(reader, package)):
            for name in sorted(reader.use.names & vars(owner).keys()) if is_module else ():
                if id(vars(owner)[name]) in self._setters:
                    self._visit(path, vars(owner)[name], reader)
            return
        if is_module and reader.module is None:
            self._is_new(("named", path))
        if not (is_of_program(path) if is_module else owner in self._known):
            self._add_assigned(path, owner, reader)
        names = reader.use.names
        if not (is_module or is_closed):  # the program may get such an object from the library
            names = names | _CALLED_BY_PYTHON | self._program.names
        for holder, attributes in _namespaces(owner):
            for name in sorted(names & attributes.keys()):
                value = self._first_value(holder, name, attributes[name])
                if issubclass(type(holder), type) and hasattr(type(value), "__get__"):
                    self._call(value, path, owner, reader)
                elif name in reader.use.names and name[:2] != "__" and not (reader.module and NO_STATE.search(name)):
                    self._visit(f"{path if holder is owner else _path_of(holder)}.{name}", value, reader)
                if is_module and not is_closed and not isinstance(value, types.FunctionType):
                    if _SEEDS.search(name) and _is_compiled(value) and not is_of_program(path):
                        self.seeds.add(f"{path}.{name}")
                    self._add_option(f"the option of {path}.{name}", partial(guessed, owner, name), None)

    def _add_assigned(self, path: str, owner: Any, reader: _Reader) -> None:
        """Add the attributes that some code may assign to an object."""
        use, cls = reader.use, type(owner)
        is_module, is_class = issubclass(cls, types.ModuleType), issubclass(cls, type)
        if is_class and owner.__flags__ & _IMMUTABLE:
            return
        is_shared = is_module or is_class or cls is types.FunctionType  # so it is not `self`
        may_be_new = is_module if use is self._program else reader.module is None or not is_shared
        for name in sorted(use.assigned_elsewhere if is_shared and use is not self._program else use.assigned):
            member = next((vars(one)[name] for one in cls.__mro__ if name in vars(one)), None)
            exists = any(name in attributes for _, attributes in _namespaces(owner))
            if hasattr(type(member), "__set__") and not is_class:
                is_searched = reader.module is not None or self._scope.is_read_whole(cls.__module__)
                is_read = type(member) is property and is_searched
                if not is_read and package_of(cls.__module__) not in ("builtins", "mpi4py"):
                    make = partial(Option, partial(getattr, owner, name), partial(setattr, owner, name))
                    self._add_option(f"{path}.{name}", make, reader.module)
            elif (may_be_new or exists) and _own_attributes(owner) is not None:
                self._add_attribute(path, owner, name, reader)
        if use.assigns_by_text and reader.module is None and (is_module or is_class):
            self._add_any(path, owner, reader)
        elif use.assigns_by_text and not is_shared and self._scope.is_read_whole(cls.__module__):
            self._add(path, owner, reader)

    def _add_any(self, path: str, owner: object, reader: _Reader) -> None:
        if self._is_new(("any", id(owner))):
            self._found.append(SearchResult(f"{path}.", AnyAttributes(owner), reader.module))

    def _add_attribute(self, path: str, owner: object, name: str, reader: _Reader) -> None:
        is_left_out = self._scope.is_kept_elsewhere(f"{path}.{name}") or (reader.module and NO_STATE.search(name))
        if (id(owner), name) not in self._attributes and not is_left_out:
            self._attributes[id(owner), name] = Attribute(owner, name)
            self._found.append(SearchResult(f"{path}.{name}", self._attributes[id(owner), name], reader.module))

    def _add_option(self, path: str, make: Callable[[], Option | None], module: str | None) -> None:
        if self._has_options and self._is_new(path):
            with suppress(AttributeError):  # this version of the library does not have it
                if option := make():
                    self._found.append(SearchResult(path, option, module))

    def _add(self, path: str, value: object, reader: _Reader) -> None:
        if value not in self._known and self._is_new(id(value), value):
            self._found.append(SearchResult(path, value, reader.module or path.rpartition(".")[0]))


_WRAPPERS: dict[type, Iterable[str]] = {
    classmethod: ["__func__"],
    staticmethod: ["__func__"],
    property: ["fget", "fset"],
    functools.partial: ["func"],
}
"""Objects that call functions, and the attributes with these."""
_METHODS = types.MethodType, types.BuiltinMethodType, types.MethodWrapperType


def package_of(module: object) -> str:
    """Return the first part of the name of a module."""
    return str(module).partition(".")[0]


def _is_compiled(value: object) -> bool:
    """Return whether a value is a compiled function, and no method of an object."""
    return isinstance(value, types.BuiltinFunctionType) and isinstance(value.__self__, types.ModuleType | None)


def _is_within(reader: _Reader, package: str) -> bool:
    """Return whether code belongs to the program, or to a package."""
    return reader.module is None or package_of(reader.module) == package


def _path_of(owner: Any) -> str:
    """Return the name of a module or a class."""
    if issubclass(type(owner), type):
        return f"{owner.__module__}.{owner.__qualname__}"
    return str((_own_attributes(owner) or {}).get("__name__"))


def _own_attributes(owner: object) -> Mapping[str, Any] | None:
    """Return the `__dict__` of an object, if it has one. Hooks of its class could import or make something."""
    if issubclass(type(owner), threading.local | type):
        return vars(owner)
    return dict_of(owner) if type(owner).__dictoffset__ else None


def _namespaces(owner: Any) -> Iterator[tuple[object, Mapping[str, Any]]]:
    """Yield where the attributes of an object lie: in itself, and in classes."""
    if issubclass(type(owner), type):
        yield from ((cls, vars(cls)) for cls in owner.__mro__[:-1])
    else:
        is_copied = slots_of(type(owner)) or is_of_program(type(owner).__module__)
        yield owner, attributes_of(owner) if is_copied else _own_attributes(owner) or {}
    yield from ((cls, vars(cls)) for cls in type(owner).__mro__[:-1])


def _of_context(variable: ContextVar[Any]) -> Option:
    """Return a context variable as an option. A restarted task has a new context, so nothing has to be deleted."""

    def read() -> object:
        with suppress(LookupError):  # it has no default
            return variable.get()
        return MISSING

    return Option(read, lambda value: value is MISSING or variable.set(value))
