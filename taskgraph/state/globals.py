"""Find the variables outside of functions that these use. Every kind of program asks here what its code can reach.

Checkpoints store the paths of these variables, and equal names are numbered in the order of the search. So a new way
to reach a variable must come after all others, as `Globals.open_wrappers` does.
"""

from __future__ import annotations

import collections
import enum
import functools
import inspect
import sys
import types
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from taskgraph.core.system.origin import is_of_library, is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state.adapter import adapter_of
from taskgraph.state.attributes import ATOMS, class_data, dict_of, is_dead_proxy, is_found_by_name
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import globals_assigned, globals_given_attributes, globals_loaded, modules_imported

Names = dict[str, tuple[Mapping[str, Any], str]]
"""Objects at module level: for each path the attributes of the module or class, and the name of the object there."""

MOST_ITEMS = 10_000
"""The search for functions and classes looks at this many items within one variable. Longer containers hold data."""

_BY_TEXT = "getattr", "setattr", "vars", "__dict__"
_IMPORTS = "import_module", "__import__", "modules"
"""Code that uses one of these names may find a variable of a module, or a module itself, by a text."""


class Way(enum.Flag):
    """How a search goes on from a function, besides by the bare names of global variables and functions."""

    MODULES = enum.auto()
    """To the attributes of the program's modules, as in ``schedule.next_rate()``."""
    CLOSURES = enum.auto()
    """To the function's enclosing variables, default arguments and attributes."""
    OBJECTS = enum.auto()
    """To the items of containers, the classes of objects, and the functions behind properties and other wrappers."""
    CLASSES = enum.auto()
    """To the attributes and methods of classes at module level."""
    LOCAL_CLASSES = enum.auto()
    """To those of the classes that functions have made. A loop saves such a class as an object instead."""
    TEXTS = enum.auto()
    """To each variable whose name the code mentions in any role. This follows `MODULES` too, and finds too much."""


OF_LOOPS = ~Way.LOCAL_CLASSES


def variables_used(code: types.CodeType, names: Mapping[str, Any]) -> Iterator[tuple[Mapping[str, Any], str, int]]:
    """Yield the global variables that code reads or assigns: the attributes of their module, their name, and a depth.

    The depth counts the modules on the way, so it is 0 for a bare name, and 1 for ``schedule.rate``. It is higher
    for a module that the code imports itself. The trainer's stored digests depend on the order.
    """
    codes = code, *code_within(code)
    for one in codes:
        read = [name for name in globals_loaded(one) if name in names]
        for name in *read, *sorted(globals_assigned(one)):
            if issubclass(type(module := names.get(name)), types.ModuleType):
                yield from _attributes_used(module, one.co_names, 1)
            else:
                yield names, name, 0
    for module in modules_imported(codes):
        yield from _attributes_used(module, [name for one in codes for name in one.co_names], 2)


def _attributes_used(
    module: Any, mentioned: Sequence[str], depth: int, outer: tuple[object, ...] = ()
) -> Iterator[tuple[Mapping[str, Any], str, int]]:
    names = vars(module)
    if "__path__" in names and names.get("__file__", "") is None:  # a directory without ``__init__.py``
        depth += 1
    elif not is_of_program(module.__name__):
        return
    for name in filter(names.__contains__, mentioned):
        yield names, name, depth
        if issubclass(type(inner := names[name]), types.ModuleType) and inner not in (*outer, module):
            yield from _attributes_used(inner, mentioned, depth + 1, (*outer, module))


class Globals:
    """The objects outside of functions that these use, also as attributes of classes, modules and functions.

    What belongs to libraries is skipped.

    Parameters
    ----------
    home
        The module of the function that the job runs. Objects of other modules have the name of theirs in their paths.
    ways
        What the search follows.

    Attributes
    ----------
    shared
        The objects, without functions, classes and modules.
    classes
        The classes, by path.
    attributes
        The names of all attributes that the functions use.
    functions
        The code of the functions, each with the attributes of its module.
    of_libraries
        The paths in `shared` that belong to a library's wrapper around a function of the program.
    modules
        The modules of the program whose variables these may use, by name.
    """

    def __init__(self, home: str, ways: Way = OF_LOOPS) -> None:
        self.shared: Names = {}
        self.classes: dict[str, type] = {}
        self.attributes: set[str] = set()
        self.functions: dict[types.CodeType, Mapping[str, Any]] = {}
        self.modules: dict[str, types.ModuleType] = {}
        self.of_libraries: set[str] = set()
        self._values: dict[str, types.ModuleType] = {}
        self._home, self._ways = home, ways
        self._made: collections.Counter[str] = collections.Counter()
        self._todo: list[tuple[types.CodeType, Mapping[str, Any]]] = []
        self._seen: set[object] = set()
        self._wrappers: list[object] = []

    @property
    def unlocks_arrays(self) -> bool:
        """Whether the functions may make a read-only array writable."""
        return not self.attributes.isdisjoint(("writeable", "setflags"))

    def values(self) -> dict[str, object]:
        """Return the present values of `shared`."""
        found = {path: names.get(name) for path, (names, name) in self.shared.items()}
        return {path: one for path, one in found.items() if not is_dead_proxy(one)}

    def add_code(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add what code uses, given the attributes of its module."""
        self._add_own(code, names)
        self._finish()

    def add(self, *values: object) -> None:
        """Add some functions, methods, classes or objects, and all that they reach."""
        for value in values:
            self._add_value(value.__func__ if type(value) is types.MethodType else value)
        self._finish()
        self.open_wrappers()

    def open_wrappers(self) -> None:
        """Add the functions behind the objects found so far, such as a `functools.partial` or an `np.vectorize`."""
        for wrapper in islice(self._wrappers, MOST_ITEMS):  # the list grows
            for inner in wrapped_by(wrapper):
                self._add_value(inner)
            self._finish()
        self._wrappers.clear()

    def _add_own(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        self.functions[code] = names
        self._todo += [(code, names), *((code, vars(module)) for module in self._values.values())]

    def _finish(self) -> None:
        while self._todo:  # a recursion might be too deep in a large program
            self._add_names(*self._todo.pop())

    def add_functions(self, objects: Iterable[object]) -> None:
        """Add what functions, and the classes of objects, use.

        Of a module among the objects, all functions may use all variables, as in ``self.model.draw()``.
        """
        classes = dict[type, None]()  # in the same order in each process
        objects = [one for one in objects if not is_dead_proxy(one)]
        self._add_modules(objects)
        for value in objects:
            classes[type(value)] = None
            if isinstance(value, types.FunctionType) and is_of_program(value.__module__):
                if is_at_module_level(value):
                    self._add_value(value)
                self.add_code(value.__code__, value.__globals__)
                inner = inspect.unwrap(value, stop=lambda one: not is_of_library(one))  # no walk enters such a wrapper
                if isinstance(inner, types.FunctionType) and is_of_program(inner.__module__):
                    self.add_code(inner.__code__, inner.__globals__)
        for cls in classes:
            self._add_value(cls)
        self._finish()

    def add_module(self, module: types.ModuleType) -> None:
        """Add all that a module contains, but not what its functions use elsewhere."""
        if id(module) in self._seen:
            return
        self._seen.add(id(module))
        names = vars(module)
        self.modules[module.__name__] = module
        for name, value in sorted(names.items()):  # `from numpy import *` has another order in each process
            if name[:2] != "__" and not is_found_by_name(value):
                self._add_value(value)
                if not issubclass(type(value), types.FunctionType | type):
                    self.shared[self.path(module.__name__) + name] = names, name

    def _add_modules(self, objects: Iterable[Any]) -> None:
        """Let all functions use the variables of the modules among some objects."""
        for value in filter(lambda one: isinstance(one, types.ModuleType), objects):
            if value.__name__ not in self._values and is_of_program(value.__name__):
                self._values[value.__name__] = value
                self._todo += [(code, vars(value)) for code in self.functions]

    def changed(self) -> set[str]:
        """Return the names of the global variables that functions assign, or of which they assign an attribute."""
        return self.assigned().union(*map(globals_given_attributes, self._codes()))

    def assigned(self) -> set[str]:
        """Return the names of the global variables that functions assign."""
        return set().union(*map(globals_assigned, self._codes()))

    def _codes(self) -> list[types.CodeType]:
        return [code for function in self.functions for code in (function, *code_within(function))]

    def path(self, module: str | None) -> str:
        """Return what the paths of the objects of a module begin with."""
        return "global " if module == self._home else f"global {module}."

    def _add_names(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add the objects that code uses by their names in a module."""
        if (code, id(names)) in self._seen:
            return
        self._seen.add((code, id(names)))
        if Way.TEXTS not in self._ways:
            for variables, name, depth in variables_used(code, names):
                if (not depth or Way.MODULES in self._ways) and not is_found_by_name(variables.get(name)):
                    self._add_variable(variables, name, variables.get(name))
            return
        module = sys.modules.get(str(names.get("__name__")))
        if module is not None and vars(module) is names:
            self.modules[module.__name__] = module
        self._todo += [(one, names) for one in code.co_consts if isinstance(one, types.CodeType)]
        self.attributes.update(code.co_names)
        texts = [one for one in code.co_consts if isinstance(one, str)]
        if any(name in code.co_names for name in _IMPORTS):
            self._add_modules(sys.modules.get(text) for text in texts)
        is_value = any(names is vars(module) for module in self._values.values())
        by_text = _BY_TEXT if is_value else ("globals",)  # as in getattr(module, "count"), or globals()["count"]
        for name in (*code.co_names, *(texts if any(one in code.co_names for one in by_text) else ())):
            value: Any = names.get(name, sys.modules.get(name))  # the function itself may have imported it
            if not is_found_by_name(value):
                self._add_variable(names, name, value)
            elif is_of_program(value.__name__):
                self._todo.append((code, vars(value)))

    def _add_variable(self, names: Mapping[str, Any], name: str, value: object) -> None:
        self._add_value(value)
        if name in names and not issubclass(type(value), types.FunctionType | type):
            self.shared[f"{self.path(names.get('__name__'))}{name}"] = names, name

    def add_function(self, function: types.FunctionType) -> None:
        """Add a function with the variables around it, its default arguments, and its attributes."""
        if Way.CLOSURES in self._ways:
            self._add_closure(function)
        self._add_own(function.__code__, function.__globals__)

    def _add_closure(self, function: types.FunctionType) -> None:
        path = f"{self.path(function.__module__)}{function.__qualname__}"
        self._made[path] += 1
        again = f" ({self._made[path]})" if self._made[path] > 1 else ""  # a decorator makes functions with equal names
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            enclosing = f"{name}, a variable around {path.removeprefix('global ')}{again},"
            self.shared[enclosing] = {"": cell}, ""
            self.of_libraries.update([enclosing] if is_of_library(function) else [])
            if cell != types.CellType():
                self._add_value(cell.cell_contents)
        if is_of_library(function) and hasattr(function, "registry"):  # of `functools.singledispatch`
            for one in function.registry.values():
                self._add_value(one)
        for part in ("__defaults__", "__kwdefaults__", "__dict__"):
            self.shared[f"{path}{again}.{part}"] = {"": getattr(function, part)}, ""
        self._wrappers.append(function)

    def _add_value(self, value: object) -> None:
        """Add what a function, a class, an object, or a container of these uses."""
        for one in islice(self._within(value), MOST_ITEMS):
            if isinstance(one, types.FunctionType) and is_of_program(one.__module__):
                self.add_function(one)
            elif isinstance(one, type) and self._follows(one):
                for base in filter(lambda cls: is_of_program(cls.__module__), one.__mro__):
                    self._add_class(base)
                self._add_value(type(one))
            elif Way.OBJECTS in self._ways and not issubclass(type(one), ATOMS):
                self._add_value(type(one))
                self._wrappers += [one] * callable(one)

    def _within(self, root: object) -> Iterator[object]:
        """Yield a value, or the items within containers, depth first. None stands for what needs no further look."""
        todo: list[Iterator[Any]] = [iter([root])]
        end: Any = object()
        while todo:
            if (value := next(todo[-1], end)) is end:
                todo.pop()
            elif id(value) in self._seen or is_dead_proxy(value):
                yield None
            else:
                self._seen.add(id(value))
                # A dictionary with an adapter may be a registry that imports when it is read.
                is_dict = isinstance(value, dict) and not adapter_of(type(value)).is_given
                if is_container := Way.OBJECTS in self._ways and (is_dict or isinstance(value, list | tuple)):
                    todo.append(iter(value.values() if is_dict else value))
                yield None if is_container else value

    def _follows(self, cls: type) -> bool:
        is_own = Way.CLASSES in self._ways and is_of_program(cls.__module__)
        return is_own and (Way.LOCAL_CLASSES in self._ways or is_at_module_level(cls))

    def _add_class(self, cls: type) -> None:
        path = f"{self.path(cls.__module__)}{cls.__name__}"
        self.classes[path] = cls
        own = [name for name, one in vars(cls).items() if is_of_program(type(one).__module__)]  # such as descriptors
        self.shared.update((f"{path}.{name}", (vars(cls), name)) for name in (*class_data(cls), *own))
        members = getattr(cls, "_member_map_", {})  # of an enumeration
        self.shared.update((f"{path}.{name}", (members, name)) for name in members)
        for name, one in vars(cls).items():
            if name in ("__annotate_func__", "__annotations_cache__"):  # of Python 3.14; the first sees all attributes
                continue
            is_followed = Way.OBJECTS in self._ways or isinstance(one, staticmethod | classmethod)
            for function in (one, *(functions_of(one) if is_followed else ())):
                self._add_value(function)


def functions_of(descriptor: object) -> Iterator[object]:
    """Yield the functions behind a property, a class method, or another descriptor."""
    for name in ("__func__", "func", "fget", "fset", "fdel"):
        with suppress(AttributeError):
            yield object.__getattribute__(descriptor, name)  # the program may define `__getattr__`


def wrapped_by(value: Any) -> Iterator[object]:
    """Yield what a call of an object may call in turn. This runs no code of the object."""
    if type(value) is types.MethodType:
        yield from (value.__func__, value.__self__)
        return
    if isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif type(value) is types.FunctionType:
        cells = (cell.cell_contents for cell in value.__closure__ or () if cell != types.CellType())
        yield from (value.__defaults__, value.__kwdefaults__, *filter(callable, cells))
    yield from filter(callable, list(dict_of(value).values()))
