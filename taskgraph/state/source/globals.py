"""Find the global variables, and other variables outside of functions, that a program's code can reach.

State may live outside of a loop's variables or a task's attributes: in modules, class attributes, closures and default
arguments. `Globals` finds such variables by reading bytecode. It starts from some functions, and follows the names that
they use. Graphs, loops and the trainer all use this search, and a `Way` selects which references it follows.

Checkpoints store the paths of these variables, and variables with equal names are numbered in the order in which they
are found. So that existing paths stay valid, any new way to reach a variable must be searched after all others, as
`Globals.open_wrappers` is.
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

from taskgraph.core.system.origin import is_generated, is_of_library, is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state.cpython.bytecode import occurrences
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import (
    globals_assigned,
    globals_given_attributes,
    globals_loaded,
    modules_imported,
    names_used,
)
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.attributes import ATOMS, attributes_of, class_data, is_dead_proxy, is_found_by_name

Names = dict[str, tuple[Mapping[str, Any], str]]
"""Module-level variables: for each path, the namespace of the module or class, and the variable's name there."""

MOST_ITEMS = 10_000
"""How many items within one variable are searched for functions and classes. Longer containers presumably hold data."""

_BY_TEXT = "getattr", "setattr", "vars", "__dict__"
_IMPORTS = "import_module", "__import__", "modules"
"""Code that uses one of these names may look up a module (`_IMPORTS`) or its variables (`_BY_TEXT`) by a string."""


class Way(enum.Flag):
    """Which references the search follows from a function, besides the bare names of global variables and functions."""

    MODULES = enum.auto()
    """The attributes of the program's modules, as in ``schedule.next_rate()``."""
    CLOSURES = enum.auto()
    """The function's closure variables, default arguments and attributes."""
    OBJECTS = enum.auto()
    """The items of containers, the classes of objects, and the functions behind properties and other wrappers."""
    CLASSES = enum.auto()
    """The attributes and methods of module-level classes."""
    LOCAL_CLASSES = enum.auto()
    """The attributes and methods of classes defined in functions. A loop saves such a class as an object instead."""
    TEXTS = enum.auto()
    """Every variable whose name the code mentions, even as an attribute or in a string for `getattr`.

    This implies `MODULES`, and also finds variables that the code never uses.
    """


OF_LOOPS = ~Way.LOCAL_CLASSES


def variables_used(code: types.CodeType, names: Mapping[str, Any]) -> Iterator[tuple[Mapping[str, Any], str, int]]:
    """Yield the namespace, the name and the depth of each global variable that `code` reads or assigns.

    `names` is the namespace of the code's module. The depth is the number of modules through which the variable is
    reached: 0 for a bare name, and 1 for ``schedule.rate``. A module that the code itself imports counts twice. The
    trainer's stored digests depend on the order of the results.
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
    """The variables outside of functions that some functions use, directly or through the functions they call.

    This includes attributes of classes, modules and functions. The variables of libraries are skipped.

    Parameters
    ----------
    home
        The name of the module that defines the job's function. Paths of variables in other modules include the module
        name.
    ways
        Which references the search follows.

    Attributes
    ----------
    shared
        The variables that were found, except for those that hold functions, classes and modules.
    classes
        The classes, by path.
    attributes
        The names of all attributes that the functions use.
    functions
        The code of each function that was found, with the namespace of its module.
    of_libraries
        The paths in `shared` that belong to a library's wrapper around a function of the program.
    generated
        The functions that were found, but not followed, because `is_generated` holds for them.
    modules
        The program's modules whose variables the functions may use, by name.
    """

    def __init__(self, home: str, ways: Way = OF_LOOPS) -> None:
        self.shared: Names = {}
        self.classes: dict[str, type] = {}
        self.attributes: set[str] = set()
        self.functions: dict[types.CodeType, Mapping[str, Any]] = {}
        self.modules: dict[str, types.ModuleType] = {}
        self.of_libraries: set[str] = set()
        self.generated: list[types.FunctionType] = []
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
        """Return the current value of each variable in `shared`, by path."""
        found = {path: names.get(name) for path, (names, name) in self.shared.items()}
        return {path: one for path, one in found.items() if not is_dead_proxy(one)}

    def add_code(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add everything that `code` uses. `names` is the namespace of its module."""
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
        """Add everything that the functions among `objects`, and the classes of all `objects`, use.

        If a module of the program is among the objects, any function may reach it through a variable, as in
        ``self.model.draw()``. So the names that each function uses are then looked up in that module too.
        """
        classes = dict[type, None]()  # unlike a set, it has the same order in each process
        objects = [one for one in objects if not is_dead_proxy(one)]
        self._add_modules(objects)
        for value in objects:
            classes[type(value)] = None
            if isinstance(value, types.FunctionType) and is_of_program(value.__module__):
                if is_at_module_level(value):
                    self._add_value(value)
                self.add_code(value.__code__, value.__globals__)
                # The walk over a state does not enter a library's decorator, so unwrap the program's function here.
                inner = inspect.unwrap(value, stop=lambda one: not is_of_library(one))
                if isinstance(inner, types.FunctionType) and is_of_program(inner.__module__):
                    self.add_code(inner.__code__, inner.__globals__)
        for cls in classes:
            self._add_value(cls)
        self._finish()

    def add_module(self, module: types.ModuleType) -> None:
        """Add all variables of a module, without following the names that its functions use."""
        if id(module) in self._seen:
            return
        self._seen.add(id(module))
        names = vars(module)
        self.modules[module.__name__] = module
        for name, value in sorted(names.items()):  # `from numpy import *` defines names in a varying order
            if name[:2] != "__" and not is_found_by_name(value):
                self._add_value(value)
                if not issubclass(type(value), types.FunctionType | type):
                    self.shared[self.path(module.__name__) + name] = names, name

    def _add_modules(self, objects: Iterable[Any]) -> None:
        """Look up the names that any function uses in each of the program's modules among `objects` too."""
        for value in filter(lambda one: isinstance(one, types.ModuleType), objects):
            if value.__name__ not in self._values and is_of_program(value.__name__):
                self._values[value.__name__] = value
                self._todo += [(code, vars(value)) for code in self.functions]

    def changed(self) -> set[str]:
        """Return the names of the global variables that the functions assign, as in ``x = 1`` or ``x.y = 1``."""
        return self.assigned().union(*map(globals_given_attributes, self._codes()))

    def assigned(self) -> set[str]:
        """Return the names of the global variables that functions assign."""
        return set().union(*map(globals_assigned, self._codes()))

    def _codes(self) -> list[types.CodeType]:
        return [code for function in self.functions for code in (function, *code_within(function))]

    def path(self, module: str | None) -> str:
        """Return the prefix of the paths of a module's variables."""
        return "global " if module == self._home else f"global {module}."

    def _add_names(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add the variables of the namespace `names` that `code` uses."""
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
            value: Any = names.get(name, sys.modules.get(name))  # it may be a module that the function imports
            if not is_found_by_name(value):
                self._add_variable(names, name, value)
            elif is_of_program(value.__name__):
                self._todo.append((code, vars(value)))

    def _add_variable(self, names: Mapping[str, Any], name: str, value: object) -> None:
        self._add_value(value)
        if name in names and not issubclass(type(value), types.FunctionType | type):
            self.shared[f"{self.path(names.get('__name__'))}{name}"] = names, name

    def add_function(self, function: types.FunctionType) -> None:
        """Add a function with its closure variables, its default arguments, and its attributes."""
        if Way.CLOSURES in self._ways:
            self._add_closure(function)
        self._add_own(function.__code__, function.__globals__)

    def _add_closure(self, function: types.FunctionType) -> None:
        path = f"{self.path(function.__module__)}{function.__qualname__}"
        self._made[path] += 1
        # A decorator creates several functions with the same name, so number them.
        again = f" ({self._made[path]})" if self._made[path] > 1 else ""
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
                if callable(one):
                    self._wrappers.append(one)
                if isinstance(one, types.FunctionType) and is_generated(one):
                    self.generated.append(one)

    def _within(self, root: object) -> Iterator[object]:
        """Yield `root`, or the items within it if it is a container, depth first.

        None is yielded in place of each container and each object already seen, so that the caller's limit counts these
        too.
        """
        todo: list[Iterator[Any]] = [iter([root])]
        end: Any = object()
        while todo:
            if (value := next(todo[-1], end)) is end:
                todo.pop()
            elif id(value) in self._seen or is_dead_proxy(value):
                yield None
            else:
                self._seen.add(id(value))
                # A dictionary with an adapter is not searched: it may be a lazy registry that imports modules on
                # access.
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
            # Python 3.14 adds these two. The closure of the first would lead to all attributes of the class.
            if name in ("__annotate_func__", "__annotations_cache__"):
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
    """Yield the objects that a call of `value` may call in turn. This runs no code of `value`."""
    if type(value) is types.MethodType:
        yield from (value.__func__, value.__self__)
        return
    if isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif type(value) is types.FunctionType:
        cells = (cell.cell_contents for cell in value.__closure__ or () if cell != types.CellType())
        yield from (value.__defaults__, value.__kwdefaults__, *filter(callable, cells))
    yield from filter(callable, attributes_of(value).values())


def names_in(functions: Mapping[types.CodeType, Mapping[str, Any]]) -> set[str]:
    """Return the names of the attributes and functions that some code uses, given as in `Globals.functions`.

    Of the built-in names there is only "set", which stands for all that depends on the hashes of strings.
    """
    codes = [(one, names) for code, names in functions.items() for one in (code, *code_within(code))]
    has_sets = any(not {"set", "frozenset", "hash"}.isdisjoint(code.co_names) for code, _ in codes)
    has_sets = has_sets or any(True for _ in occurrences((code for code, _ in codes), "BUILD_SET"))
    return {name for code, names in codes for name in names_used(code, names)} | ({"set"} if has_sets else set())
