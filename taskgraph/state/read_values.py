"""Describe the values of the driver that some code can reach: global variables, closures and default arguments.

A job's result depends on these values, so a job stores a `ReadValue` for each, and a later run compares them. The
digests are stored without a version, so a change to how a value is digested would make stored jobs compute again.
"""

from __future__ import annotations

import datetime
import io
import os
import re
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future
from enum import Enum
from pathlib import PurePath
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from taskgraph.core.checkpoints.stamped_paths import earlier_text, stamp_of_today
from taskgraph.core.protocol.job_facts import NOISY, ORDER, ReadValue
from taskgraph.core.protocol.paths import is_within
from taskgraph.core.system.invocation import batch_job_ids, without_scratch
from taskgraph.core.system.origin import is_generated, is_of_program, is_standard
from taskgraph.core.tasks.task import Task
from taskgraph.state.adapter import SCRATCH_OBJECTS, Adapter, adapter_of
from taskgraph.state.attributes import builtin_type, class_data, lasting_attributes
from taskgraph.state.clocks import is_reading
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import INTERNAL, VERSION, ContentReader
from taskgraph.state.cpython.attribute_use import uses_of_name
from taskgraph.state.cpython.flow import code_within, sets_in
from taskgraph.state.digest import checksum
from taskgraph.state.entries import is_ours
from taskgraph.state.globals import Globals, Way, variables_used
from taskgraph.state.internals import compiled_bytes
from taskgraph.state.kinds import is_data, reduced
from taskgraph.state.mapped import mapped_file
from taskgraph.state.reopened import can_be_reopened

_MOST_VALUES, _MOST_ITEMS, _DEEPEST = 300, 32, 3
"""Beyond these limits, containers are described as a whole."""
_TEXTS = str, PurePath, Enum, datetime.date, datetime.time, datetime.timedelta, range, complex, type(None)
_WEEK_S = 7 * 86400


class ValueReader:
    """Reads the values that some functions, classes or objects can reach.

    Parameters
    ----------
    ignored
        Objects that are compared or restored in another way.
    complete
        Whether to read every element of large objects, and not a sample.
    finds_mappings
        Whether to prepare `mappings_read`.

    Attributes
    ----------
    values
        What has been read, by the expression that leads to it.
    aspects
        Further entries like `values`, for what their digests omit: the order of a dict, and the sets in a lambda.
    incomparable, unreadable
        The paths of the objects that no digest covers, as in `JobNote`.
    reached, mentioned
        The code, and the names and texts in it.
    cached
        The code of the functions that remember their results.
    """

    def __init__(self, ignored: Iterable[object], *, complete: bool, finds_mappings: bool = False) -> None:
        self.values: dict[str, ReadValue] = {}
        self.aspects: dict[str, ReadValue] = {}
        self.incomparable: dict[str, None] = {}
        self.unreadable: dict[str, None] = {}
        self._ignored, self._is_complete = set(map(id, ignored)), complete
        self.reached = Globals("__main__", ~Way.TEXTS)
        self.mentioned: set[object] = set()
        self.cached: set[CodeType] = set()
        self._options: dict[str, str] = {}
        self._texts: dict[str, str] = {}
        self._met: dict[int, object] = {}
        self._cache = Cache()
        self._path = ""
        self._finds_mappings = finds_mappings
        self._mapped: list[tuple[str, str]] = []

    def add_reached(self, roots: Mapping[str, Any], *, are_parameters: bool) -> None:
        """Read the roots, and the variables that their code uses."""
        reached = self.reached
        reached.add(*roots.values(), *(one.__self__ for one in roots.values() if type(one) is MethodType))
        self._add_variables(are_parameters=are_parameters)
        for path, root in roots.items():
            self.add(path, root, is_parameter=False)

    def add_indirect(self, task_classes: Collection[type]) -> None:
        """Follow the functions and classes within the values, and `task_classes` if none of them has been reached."""
        if not any(cls in task_classes for cls in self.reached.classes.values()):
            self._met |= {id(cls): cls for cls in task_classes}
        followed = 0
        while met := list(self._met.values())[followed:]:
            followed += len(met)
            self.reached.add(*met)
            self._add_variables(are_parameters=False)

    @property
    def unread(self) -> list[str]:
        """The values that are attributes of a namespace, and that the code does not mention."""
        if not self.mentioned.isdisjoint(("vars", "getattr", "__dict__", "asdict", "astuple", "format")):
            return []
        options = [path for path, name in self._options.items() if name not in self.mentioned]
        return [path for path in self.values | self.aspects if any(is_within(path, option) for option in options)]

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
        earlier = earlier_text(text, _stamp(), outputs, lambda one: _digest(without_scratch(one)) == old.exact)
        return None if earlier in (None, text) else (path, repr(earlier), repr(text))

    def _add_variables(self, *, are_parameters: bool) -> None:
        functions = *self.reached.functions, *(one.__code__ for one in self.reached.generated)
        codes = [code for function in functions for code in (function, *code_within(function))]
        self.mentioned = {name for code in codes for name in (*code.co_names, *code.co_consts) if type(name) is str}
        for path, value in dict(_variables(self.reached)).items():
            if path not in self.values:
                self.add(path, value, is_parameter=are_parameters)

    def _meet(self, value: Any) -> None:
        """Queue the function or class of a value for `add_indirect`, if the program defines or generates it."""
        cls = type(value)
        if hasattr(cls, "cache_info") and type(function := getattr(value, "__wrapped__", None)) is FunctionType:
            self.cached.add(function.__code__)
            value, cls = function, FunctionType
        code = value if issubclass(cls, FunctionType | type) else cls
        if is_of_program(code.__module__) or is_generated(code):
            self._met[id(code)] = code

    def add(self, path: str, value: Any, *, is_parameter: bool = True, depth: int = 0) -> None:
        """Read one value. Small containers and namespaces are read item by item, so that messages can name one."""
        cls = type(value)
        if self._is_left_out(value):
            return
        self._meet(value)
        if issubclass(cls, int | float | np.integer | np.floating | np.bool_) and not issubclass(cls, Enum):
            text = repr(float(value)) if isinstance(value, float | np.floating) else str(int(value))
            self.values[path] = ReadValue(text, "varies" if _varies(value) else text, is_parameter)
        elif issubclass(cls, _TEXTS):
            self._texts[path] = str(value)
            self.values[path] = ReadValue(
                _digest(without_scratch(str(value))), _digest(_stable_text(str(value))), is_parameter
            )
        elif (name := _name_of_code(value)) is not None:
            self._note(path, name, is_parameter)
            if cls is FunctionType and value.__name__ == "<lambda>" and (sets := sets_in(value.__code__)):
                self.aspects[f"{path}.__code__"] = ReadValue(_digest(sets), _digest(sets), is_parameter)
        elif depth < _DEEPEST and len(self.values) < _MOST_VALUES and (parts := _parts(value)) is not None:
            self._note(path, (cls.__name__, sorted(parts)), is_parameter and cls in (list, tuple, dict))
            if cls is dict and len(parts) > 1:
                self.aspects[path + ORDER] = ReadValue(order := _digest(list(parts)), order, False)
            for label, part in parts.items():
                is_read = label[0] == "[" or label[1:] in self.mentioned  # the tasks may use few of the options
                if not is_read:
                    self._options[path + label] = label[1:]
                self.add(path + label, part, is_parameter=is_parameter and is_read, depth=depth + 1)
        else:
            is_parameter = is_parameter and (is_data(value) or cls in (list, tuple, set))
            exact = stable = self._contents(path, value, self._cache)
            if self._cache.without_noise and (quiet := self._contents(path, value, self._cache.without_noise)) != exact:
                stable = NOISY + quiet
            self.values[path] = ReadValue(exact, stable, is_parameter)

    def _note(self, path: str, description: object, is_parameter: bool) -> None:
        self.values[path] = ReadValue(_digest(description), _digest(description), is_parameter)

    def _is_left_out(self, value: object) -> bool:
        is_listed = id(value) in SCRATCH_OBJECTS or id(value) in self._ignored
        return is_listed or issubclass(type(value), Task | Future) or is_ours(value)

    def _contents(self, path: str, value: object, cache: Cache) -> str:
        self._path, tables = path, [ids for ids in (SCRATCH_OBJECTS, self._ignored) if ids]
        version = 3 if self._is_complete else VERSION  # complete digests are stored, and must stay comparable
        reader = ContentReader(
            complete=self._is_complete,
            summary=self._summary,
            summarized=tables,
            cache=cache,
            version=version,
            skips_noise=cache is not self._cache,
        )
        return _digest([(label, one) for label, _, one in reader.by_path(value) if not label.endswith(INTERNAL)])

    def _summary(self, value: Any) -> int | None:
        if self._is_left_out(value):
            return 0
        self._meet(value)
        if self._finds_mappings and isinstance(value, np.ndarray) and (mapping := mapped_file(value)):
            self._mapped.append((self._path, mapping[0]))
        if isinstance(value, io.IOBase) and can_be_reopened(value):
            return checksum(value.tell())
        if _is_handle_of_data(value):
            self.incomparable[self._path] = None
        elif _is_unreadable(value):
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
    """Yield the code and the variables of a function that no source file describes.

    The names of its arguments are left out, since a generator may number them differently in each run.
    """
    codes = function.__code__, *code_within(function.__code__)
    constants = [one for code in codes for one in code.co_consts if type(one) not in (CodeType, frozenset)]
    content = [(code.co_code, code.co_names) for code in codes], constants, sets_in(function.__code__)
    yield f"the code of the generated function {name}", _digest(content)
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
    is_plain_object = is_of_program(cls.__module__) and builtin_type(cls) is object
    if is_plain_object or (is_standard(cls) and cls.__name__.endswith("Namespace")):
        return {f".{name}": part for name, part in lasting_attributes(value).items()}
    return None


def _name_of_code(value: Any) -> str | None:
    """Return a name for a function, class or module, and None for any other value. Edits are detected elsewhere."""
    cls = type(value)
    if cls is FunctionType and value.__name__ == "<lambda>":
        code = value.__code__
        return repr(
            (code.co_code, code.co_names, [one for one in code.co_consts if type(one) not in (CodeType, frozenset)])
        )
    if issubclass(cls, FunctionType | type | ModuleType | np.ufunc):
        return str(value.__name__)
    is_wrapper = callable(value) and cls is not MethodType and "__wrapped__" in getattr(value, "__dict__", ())
    return _name_of_code(value.__wrapped__) if is_wrapper else None  # the wrapper's own state is only a cache


def _varies(number: Any) -> bool:
    """Return whether a number is the time, a deadline, or the id of this process or batch job."""
    is_now = any(abs(number / unit - time.time()) < _WEEK_S for unit in (1, 10**9)) if abs(number) < 1e30 else False
    is_id = number > 1000 and str(number) in (str(os.getpid()), *batch_job_ids(os.environ))
    return bool(is_now or is_id or (is_reading(number) and number % 1))


def _stable_text(text: str) -> str:
    """Replace today's date with the time after it, the id of the batch job, and the names of temporary directories."""
    return re.sub(rf"{_stamp()}|/tmp\w{{8}}\b", "*", without_scratch(text))


def _stamp() -> str:
    ids = [rf"(?<![\d.]){re.escape(job)}(?!\d)" for job in batch_job_ids(os.environ)]
    return "|".join([stamp_of_today(), *ids])


def _digest(value: object) -> str:
    return f"#{checksum(ascii(value)):016x}"
