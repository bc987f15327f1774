"""Describe the values of the driver that some code can reach: global variables, closures and default arguments.

A job's result depends on these values, so a job stores a `ReadValue` for each, and a later run compares them. A change
to how a value is digested needs another `taskgraph.state.inputs.read_code.RULES`.
"""

from __future__ import annotations

import ast
import datetime
import inspect
import io
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cached_property, partial
from pathlib import PurePath
from types import CellType, CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from taskgraph.core.base_job import BaseJob
from taskgraph.core.checkpoints.stamped_paths import earlier_text
from taskgraph.core.protocol.job_facts import NOISY, ORDER, ReadValue
from taskgraph.core.protocol.paths import is_within
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_generated, is_of_program, is_standard
from taskgraph.core.system.volatile import SteadyTexts, is_volatile_number, stamp_of_run, stamp_of_today
from taskgraph.core.tasks.syntax import definition_of, digest_of_bytecode, digest_of_code
from taskgraph.core.tasks.task import Task
from taskgraph.state.comparing.clocks import is_name_of_time, is_reading
from taskgraph.state.comparing.contents import INTERNAL, VERSION, Cache, ContentReader, is_internal_to_library
from taskgraph.state.cpython.attribute_use import uses_of_name
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import globals_assigned
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import is_ours
from taskgraph.state.objects.internals import compiled_bytes
from taskgraph.state.objects.kinds import is_data, reduced
from taskgraph.state.objects.mapped import mapped_file
from taskgraph.state.objects.reopened import can_be_reopened
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, Adapter, adapter_of
from taskgraph.state.registry.attributes import builtin_type, class_data, lasting_attributes
from taskgraph.state.source.globals import Globals, Way, variables_used
from taskgraph.state.source.step_counts import StepCounts, as_function, loop_at, path_of, tree_of_function
from taskgraph.state.source.whole_uses import WholeUses, own_name
from taskgraph.state.watching.roles import is_handle

_MOST_VALUES, _MOST_ITEMS, _DEEPEST = 300, 32, 3
"""Beyond these limits, containers are described as a whole."""
_SEE_ALL = "vars", "getattr", "__dict__", "asdict", "astuple"
"""Code with one of these names may read any attribute."""
_TEXTS = str, PurePath, Enum, datetime.date, datetime.time, datetime.timedelta, range, complex, type(None)
_NAMED = FunctionType, type, ModuleType, np.ufunc
GENERATED = "the code of the generated function "
"""How the path of such a value begins."""


class ValueReader:
    """Reads the values that some functions, classes or objects can reach.

    Parameters
    ----------
    ignored
        Objects that are compared or restored in another way.
    complete
        Whether to read every element of large objects, and not a sample.
    finds_mappings, has_loops
        Whether to prepare `mappings_read`, and whether the code has loops over ``steps``.
    version
        See `ContentReader`.

    Attributes
    ----------
    values
        What has been read, by the expression that leads to it.
    objects
        The objects behind those `values` that are not plain.
    settings
        The ids of the namespaces and data classes whose attributes are among the `values`.
    outer
        See `JobFacts`. It also covers the numbers that are named like a measured time.
    has_environ
        Whether `os.environ` is among the values. Only the variables that the code names count.
    counts
        What the code does with its numbers of steps. Only for a loop.
    aspects
        Further entries like `values`, for what their digests omit: the order of a dict.
    code_at
        The code behind those `values` that are digests of a lambda or of a generated function.
    loop, holder
        The statement of `add_loop` as a function, and the code around it if that differs from its file.
    incomparable, unreadable
        The paths of the objects that no digest covers, as in `JobNote`.
    reached, mentioned
        The code, and the names and texts in it.
    cached
        The code of the functions that remember their results.
    """

    def __init__(
        self,
        ignored: Iterable[object],
        *,
        complete: bool,
        finds_mappings: bool = False,
        has_loops: bool = False,
        version: int = VERSION,
    ) -> None:
        self._version = version
        self.values: dict[str, ReadValue] = {}
        self.objects: dict[str, object] = {}
        self.settings: set[int] = set()
        self.outer: dict[str, str] = {}
        self.counts, self._has_loops = StepCounts(), has_loops
        self._has_libraries = self.has_environ = False
        self.aspects: dict[str, ReadValue] = {}
        self.incomparable: dict[str, None] = {}
        self.unreadable: dict[str, None] = {}
        self._ignored, self._is_complete = set(map(id, ignored)), complete
        self.reached = Globals("__main__", ~Way.TEXTS)
        self.mentioned: set[object] = set()
        self.cached: set[CodeType] = set()
        self._options: dict[str, str] = {}
        self._owners: dict[str, type] = {}
        self._statements: list[ast.AST] = []
        self._texts: dict[str, str] = {}
        self._met: dict[int, object] = {}
        self._cache = Cache()
        self._path = ""
        self.code_at: dict[str, CodeType] = {}
        self.loop: CodeType | None = None
        self.holder: CodeType | None = None
        self._finds_mappings = finds_mappings
        self._mapped: list[tuple[str, str]] = []

    @cached_property
    def _steady(self) -> SteadyTexts:
        return SteadyTexts()

    def add_reached(self, roots: Mapping[str, Any]) -> None:
        """Read the roots, and the variables that their code uses."""
        reached = self.reached
        reached.add(*roots.values(), *(one.__self__ for one in roots.values() if type(one) is MethodType))
        self._add_variables()
        for path, root in roots.items():
            self.add(path, root)

    def add_loop(self, frame: FrameType, scratch: Collection[str]) -> None:
        """Read the variables that the ``for`` statement of a frame uses, apart from the ones named in `scratch`."""
        if (statement := loop_at(frame)) is not None:
            variables = {
                name: one for name, one in {**frame.f_globals, **frame.f_locals}.items() if name not in scratch
            }
            self._statements.append(self.counts.add(statement))
            self.loop = as_function(self._statements[-1])
            self.counts.trees[self.loop] = self._statements[-1]
            self.holder = None if definition_of(frame.f_code) else frame.f_code
            self.reached.add_code(self.loop, variables | {"__name__": "__main__"})  # its paths name no module

    def add_indirect(self, task_classes: Collection[type]) -> None:
        """Follow the functions and classes within the values, and `task_classes` if none of them has been reached."""
        if not any(cls in task_classes for cls in self.reached.classes.values()):
            self._met |= {id(cls): cls for cls in task_classes}
        followed = 0
        while met := list(self._met.values())[followed:]:
            followed += len(met)
            self.reached.add(*met)
            self._add_variables()

    @property
    def unread(self) -> list[str]:
        """The attributes of namespaces that the code does not mention, and the values that only count its steps."""
        if not self.mentioned.isdisjoint(_SEE_ALL):
            return []
        options = [path for path, name in self._options.items() if name not in self.mentioned]
        if options and not self._formats_names:
            escaped = list(self._escaped_owners())
            options = [path for path in options if not any(is_within(path, owner) for owner in escaped)]
        else:
            options = []
        if self._has_loops:
            others = _words_in(code for code in self.reached.functions if code not in self.counts.trees)
            options += self.counts.counts_among(self.values, others)
        return [path for path in self.values | self.aspects if any(is_within(path, option) for option in options)]

    def _escaped_owners(self) -> Iterator[str]:
        """Yield the paths of the objects whose attributes may be read by code that has not been reached."""
        trees, unknown = [("", one) for one in self._statements], list[CodeType]()
        parameters = defaultdict[str, list[Sequence[str]]](list)
        for code in self.reached.functions:
            if tree := tree_of_function(code):
                trees.append((code.co_qualname, tree))
            elif code is not self.loop:
                unknown.append(code)
            own = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
            parameters[code.co_name].append(own[own[:1] in (("self",), ("cls",)) :])
        for cls in self.reached.classes.values():
            with suppress(ValueError, TypeError):
                if is_of_program(getattr(inspect.getattr_static(cls, "__init__"), "__module__", None)):
                    parameters[cls.__name__].append(list(inspect.signature(cls).parameters))
        uses, unseen = WholeUses(trees, parameters), _words_in(unknown) | {"__defaults__"}
        for path, cls in self._owners.items():
            name = path_of(re.sub(r"\[[^]]*\]", "", path))[-1]
            if name in unseen or uses.escapes(name, *(own_name(base.__qualname__) for base in cls.__mro__)):
                yield path

    @property
    def _formats_names(self) -> bool:
        """Whether a template may name an attribute, as in ``"{0.rate}".format(args)``."""
        return "format" in self.mentioned and any(re.search(r"\{\w*\.", str(word)) for word in self.mentioned)

    @property
    def assigned(self) -> set[str]:
        """The variables that the loop of `add_loop` assigns."""
        return set() if self.loop is None else set(globals_assigned(self.loop))

    def dates(self) -> Iterator[tuple[str, str]]:
        """Yield the path of each value that has today's date or the time, and that part of it."""
        for path, value in self.values.items():
            if found := re.search(stamp_of_today(), self._texts.get(path, "")):
                yield path, found[0]
            elif value.stable == "varies" and abs(float(value.exact)) > 1e9:
                yield path, value.exact

    def is_named_by_epochs(self, path: str, builder: object) -> bool:
        """Return whether any code may read a value, other than that which builds the tasks."""
        words: set[object] = set()
        for code in self.reached.functions:
            if code.co_name not in ("init", "__init__") and code is not getattr(builder, "__code__", None):
                words |= _words_in([code])
            elif "replicated" not in code.co_names:  # its own functions may be called later
                words |= _words_in(one for one in code_within(code) if one.co_name[-5:] not in ("comp>", "expr>"))
        name = path_of(path.partition("[")[0])[-1]
        return name in words or name.startswith("__")

    def mappings_read(self) -> set[str]:
        """Return the real paths of the mapped files that the code may read, as opposed to only assigning to them."""
        codes = [code for function in self.reached.functions for code in (function, *code_within(function))]

        def is_only_written(name: str) -> bool:
            uses = [use for code in codes for use in uses_of_name(code, name)]
            return bool(uses) and all(use.overwrites or use.labels[-1:] == (".flush",) for use in uses)

        read = (file for path, file in self._mapped if not is_only_written(path.rpartition(".")[2]))
        return set(map(os.path.realpath, read))

    def moved_output(self, path: str, old: ReadValue, outputs: Collection[str]) -> tuple[str, str, str] | None:
        """Return the path, the old and the new text of a value with a stamp, if `outputs` were named after `old`."""
        if path not in self._texts:
            is_in_path = old.stable == "varies" and any(old.exact in one for one in outputs)
            return (path, old.exact, self.values[path].exact) if is_in_path else None
        text = self._texts[path]
        earlier = earlier_text(
            text, stamp_of_run(), outputs, lambda one: digest_of_repr(without_scratch(one)) == old.exact
        )
        return None if earlier in (None, text) else (path, earlier, text)

    def _add_variables(self) -> None:
        # The methods that a data class gets name all its fields, and have their defaults.
        for code in [code for code in self.reached.functions if code.co_qualname.startswith("__create_fn__")]:
            del self.reached.functions[code]
        self.mentioned = _words_in([*self.reached.functions, *(one.__code__ for one in self.reached.generated)])
        for code, names in self.reached.functions.items() if self._has_loops else ():
            if code not in self.counts.trees:
                self.counts.add_function(code, names)
        for path, cls in self.reached.classes.items():
            if is_dataclass(cls):
                start = path.removeprefix("global ")
                self._options |= {f"{start}.{field.name}": field.name for field in fields(cls)}
                self._options[f"{start}.__init__.__defaults__"] = "__defaults__"
        for path, value in dict(_variables(self.reached)).items():
            if path not in self.values:
                self._add_code(path, value) if path.startswith(GENERATED) else self.add(path, value)

    def _add_code(self, path: str, code: Any) -> None:
        """Read code that no name identifies. A generator of functions may number their arguments anew in each run."""
        has_source = not path.startswith(GENERATED) and definition_of(code)
        self._note(path, digest_of_code(code) if has_source else digest_of_bytecode(code, with_variables=False))
        self.code_at[path] = code

    def _meet(self, value: Any) -> None:
        """Queue the function or class of a value for `add_indirect`, if the program defines or generates it."""
        cls = type(value)
        if hasattr(cls, "cache_info") and type(function := getattr(value, "__wrapped__", None)) is FunctionType:
            self.cached.add(function.__code__)
            value, cls = function, FunctionType
        code = value if issubclass(cls, FunctionType | type) else cls
        if is_of_program(code.__module__) or is_generated(code):
            self._met[id(code)] = code

    def add(self, path: str, value: Any, depth: int = 0) -> None:
        """Read one value. Small containers and namespaces are read item by item, so that messages can name one."""
        cls = type(value)
        if self._is_left_out(value):
            return
        self._meet(value)
        if issubclass(cls, int | float | np.integer | np.floating | np.bool_) and not issubclass(cls, Enum):
            text = repr(float(value)) if isinstance(value, float | np.floating) else str(int(value))
            is_volatile = is_volatile_number(value) or (is_reading(value) and value % 1)
            self.values[path] = ReadValue(text, "varies" if is_volatile else text, True)
            if cls is float and is_name_of_time(path):
                self.outer[path] = "a time"
        elif issubclass(cls, _TEXTS):
            text = self._texts[path] = FILE_USE.behind_links(str(value))
            self.values[path] = ReadValue(
                digest_of_repr(without_scratch(text)), digest_of_repr(self._steady(path, text)), True
            )
        elif (name := _name_of_code(value)) is not None:
            is_lambda = name == "<lambda>" and type(function := _unwrapped(value)) is FunctionType
            self._add_code(path, function.__code__) if is_lambda else self._note(path, name)
        elif depth < _DEEPEST and len(self.values) < _MOST_VALUES and (parts := _parts(value)) is not None:
            # An option that is new in a namespace matters only if the code mentions it.
            labels = [
                label for label in parts if label[0] == "[" or label[1:] in self.mentioned or not _is_namespace(cls)
            ]
            self._note(path, (cls.__name__, sorted(labels)))
            if cls is dict and len(parts) > 1:
                self.aspects[path + ORDER] = ReadValue(order := digest_of_repr(list(parts)), order, False)
            # A library reads the attributes of its subclasses, such as those of a model, without our seeing it.
            has_options = not isinstance(value, list | tuple | dict | partial) and all(
                is_standard(base) or is_of_program(base.__module__) for base in cls.__mro__
            )
            if _is_namespace(cls) or (has_options and is_dataclass(cls)):
                self.settings.add(id(value))
            for label, part in parts.items():
                if has_options and label[1:] not in self.mentioned:  # the tasks may use few of them
                    self._options[path + label], self._owners[path] = label[1:], cls
                self.add(path + label, part, depth + 1)
        else:
            self._add_whole(path, value)

    def _add_whole(self, path: str, value: object) -> None:
        self._has_libraries, self.objects[path] = False, value
        exact, stable = self._contents(path, value, self._cache)
        if self._cache.without_noise and (quiet := self._contents(path, value, self._cache.without_noise))[0] != exact:
            stable = NOISY + quiet[1]
        if self._is_complete and self._has_libraries:
            self.outer[path] = self._contents(path, value, self._cache, marks_internals=True)[1]
        self.values[path] = ReadValue(exact, stable, False)

    def _note(self, path: str, description: object) -> None:
        self.values[path] = ReadValue(digest_of_repr(description), digest_of_repr(description), True)

    def _is_left_out(self, value: object) -> bool:
        self.has_environ |= value is os.environ
        is_listed = id(value) in SCRATCH_OBJECTS or id(value) in self._ignored or value is os.environ
        if is_listed or issubclass(type(value), Task | Future | BaseJob) or is_ours(value):
            return True
        return is_handle(value) and not (isinstance(value, io.IOBase) or _is_handle_of_data(value))

    def _contents(self, path: str, value: object, cache: Cache, *, marks_internals: bool = False) -> tuple[str, str]:
        """Return a digest of an object, and one without what differs in each run."""
        self._path, tables = path, [ids for ids in (SCRATCH_OBJECTS, self._ignored) if ids]
        reader = ContentReader(
            complete=self._is_complete,
            summary=self._summary,
            summarized=tables,
            cache=cache,
            version=self._version,
            marks_internals=marks_internals,
            skips_noise=cache is not self._cache,
        )
        exact, stable = list[tuple[str, object]](), list[tuple[str, object]]()
        for label, part, digest in reader.by_path(value):
            if label.endswith(INTERNAL):
                continue
            text = str(part) if issubclass(type(part), str | PurePath) else ""
            exact.append(
                (label, digest if (lasting := without_scratch(text) if "/" in text else text) == text else lasting)
            )
            stable.append((label, digest if not text or (steady := self._steady(label, text)) == text else steady))
        return digest_of_repr(exact), digest_of_repr(stable)

    def _summary(self, value: Any) -> int | None:
        if self._is_left_out(value):
            return 0
        self._meet(value)
        self._has_libraries = self._has_libraries or is_internal_to_library(value, False)
        if self._finds_mappings and isinstance(value, np.ndarray) and (mapping := mapped_file(value)):
            self._mapped.append((self._path, mapping[0]))
        if isinstance(value, io.IOBase) and can_be_reopened(value):
            return checksum(value.tell())
        if _is_handle_of_data(value):
            self.incomparable[self._path] = None
            return 0  # its attributes are those of this process
        if _is_unreadable(value):
            self.unreadable[self._path] = None
        return None


def _is_handle_of_data(value: object) -> bool:
    """Return whether a value is a database, or a library's container that refuses to be pickled, as HDF5's do."""
    cls = type(value)
    if is_of_program(cls.__module__) or is_data(value):
        return False
    is_container = hasattr(cls, "__getitem__") and not is_standard(cls)
    return (is_container and _refuses_pickle(value)) or hasattr(cls, "cursor") or hasattr(cls, "fetchone")


def _is_unreadable(value: object) -> bool:
    """Return whether a library's object has memory in compiled code that it refuses to pickle, as ``SuperLU`` does."""
    cls = type(value)
    adapter = adapter_of(cls)
    # A compiled class that does not name its module claims to be a builtin.
    is_of_library = not is_standard(cls) or (cls.__module__ == "builtins" and adapter != Adapter())
    is_read = adapter.is_whole or is_data(value) or _name_of_code(value) is not None
    return is_of_library and not is_read and compiled_bytes(cls) > 0 and _refuses_pickle(value)


def _refuses_pickle(value: object) -> bool:
    try:
        reduced(value)
    except Exception:  # classes refuse with errors of any type
        return True
    return False


def _variables(reached: Globals) -> Iterator[tuple[str, object]]:
    for path, value in reached.values().items():
        if type(value) is CellType:
            value = value.cell_contents if value != CellType() else None
        is_empty_part = path.endswith(("defaults__", "__dict__")) and not value
        if path not in reached.of_libraries and not is_empty_part:
            yield path.removeprefix("global "), value
    for path, cls in reached.classes.items():
        for name, value in class_data(cls).items():
            yield f"{path.removeprefix('global ')}.{name}", value
    for code, names in reached.functions.items():  # as in ``for scheme in (euler, heun)``
        for variables, name, _ in variables_used(code, names):
            if _name_of_code(variables.get(name)) is not None:
                yield reached.path(variables.get("__name__")).removeprefix("global ") + name, variables[name]
    counts = Counter[str]()
    for function in reached.generated:
        counts[name := function.__name__] += 1
        yield from _parts_of_generated(function, name if counts[name] == 1 else f"{name} ({counts[name]})")


def _parts_of_generated(function: FunctionType, name: str) -> Iterator[tuple[str, object]]:
    """Yield the code and the variables of a function that no source file describes."""
    yield f"{GENERATED}{name}", function.__code__
    variables = {one: names.get(one) for names, one, _ in variables_used(function.__code__, function.__globals__)}
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    variables |= {one: cell.cell_contents for one, cell in cells if cell != CellType()}
    variables |= {part: getattr(function, part) for part in ("__defaults__", "__kwdefaults__")}
    for one, value in variables.items():
        if value is not None:
            yield f"{one} of the generated function {name}", value


def _parts(value: Any) -> dict[str, object] | None:
    """Return the parts of a small container or a namespace by their labels, or None for any other value."""
    cls = type(value)
    if issubclass(cls, tuple) or cls is list:
        return {f"[{index}]": item for index, item in enumerate(value)} if len(value) <= _MOST_ITEMS else None
    if cls is dict and len(value) <= _MOST_ITEMS and all(type(key) in (str, int) for key in value):
        return {f"[{key!r}]": item for key, item in value.items()}
    if cls is partial and is_of_program(getattr(value.func, "__module__", None)):
        with suppress(ValueError, TypeError):
            given = inspect.signature(value.func).bind_partial(*value.args, **value.keywords).arguments
            return {".__call__": value.func} | {f".{name}": one for name, one in given.items()}
    is_plain_object = is_of_program(cls.__module__) and builtin_type(cls) is object
    if is_plain_object or _is_namespace(cls):
        return {f".{name}": part for name, part in lasting_attributes(value).items()}
    return None


def _is_namespace(cls: type) -> bool:
    return is_standard(cls) and cls.__name__.endswith("Namespace")


def _words_in(functions: Iterable[CodeType]) -> set[object]:
    codes = (code for function in functions for code in (function, *code_within(function)))
    return {one for code in codes for one in (*code.co_names, *code.co_freevars, *code.co_consts) if type(one) is str}


def _name_of_code(value: Any) -> str | None:
    """Return a name for a function, class or module, and None for any other value. Edits are detected elsewhere."""
    value = _unwrapped(value)
    return str(value.__name__) if issubclass(type(value), _NAMED) else None


def _unwrapped(value: Any) -> Any:
    """Return the function within an object that wraps one. The wrapper's own state is only a cache."""
    is_wrapper = callable(value) and not issubclass(type(value), (*_NAMED, MethodType))
    return _unwrapped(value.__wrapped__) if is_wrapper and "__wrapped__" in getattr(value, "__dict__", ()) else value


def digest_of_repr(value: object) -> str:
    """Return what a `ReadValue` has for anything but a number."""
    return f"#{checksum(ascii(value)):016x}"
