"""Find, read and assign the places in imported modules that hold settings.

These are all variables of the program's modules, and whatever the program sets in a library.
"""

from __future__ import annotations

import abc
import ast
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, lru_cache
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from taskgraph.core.system.origin import is_of_program, own_work
from taskgraph.pools.adapters.settings import LIBRARY_SETTINGS
from taskgraph.pools.messages import Place, Step
from taskgraph.pools.parts import has_identity
from taskgraph.pools.pickling import SCALARS
from taskgraph.pools.sources import own_modules

if TYPE_CHECKING:
    from taskgraph.pools.setters import Setter

MISSING = object()
OF_LIBRARY = "<settings>"
"""The step from a library to its `LibrarySettings`."""
_CALL = "<call> "
"""With a dotted name, the step from a library to the values that a call of that name may set."""

_SETTER = re.compile(r"(^|[._])(set|use|enable|disable|register)|config|option|default|context", re.IGNORECASE)
_OF_RANK = re.compile(r"thread|device|cuda|gpu|distributed|seed|random", re.IGNORECASE)
"""Each process and each call gets its own settings of these."""

_ASSIGNMENT = re.compile(
    r"""(?m)(?:^|;|\bfor)[ \t]*(\w+)((?:\.\w+)*)(?:\[["'](.+?)["']\])?[ \t]*(?:[-+*/|]?=(?!=)|in\b)"""
)

_Statement = tuple[str, list[Step], Place | None]
"""A variable, the steps from there to what is assigned or called, and the place that an import binds it to."""


def value_at(place: Place) -> Any:
    """Return the value at a place, or `MISSING`."""
    try:
        value: Any = sys.modules[place[0]]
        for step in place[1:]:
            if is_call(place):
                return _setter(value, str(step)).read()
            value = LIBRARY_SETTINGS[place[0]].read(value) if step == OF_LIBRARY else part_of(value, step)
    except Exception:  # a library may compute its attributes
        return {} if is_call(place) else MISSING
    return value


def is_call(place: Place) -> bool:
    """Return whether a place has the values that a call may set, as a dictionary. Assigning one updates them."""
    return isinstance(place[-1], str) and place[-1].startswith(_CALL)


def is_setter(place: Place) -> bool:
    """Return whether the name of such a call says that it makes settings."""
    return is_call(place) and bool(_SETTER.search(str(place[-1]).removeprefix(_CALL)))


def has_got_handle(place: Place) -> bool:
    """Return whether a setter has kept an object from a variable of the script that cannot be sent."""
    if not (is_setter(place) and value_at(place)):
        return False
    return _setter(sys.modules[place[0]], str(place[-1])).holds_handle(vars(sys.modules["__main__"]).values())


@cache
def _setter(module: ModuleType, step: str) -> Setter:
    from taskgraph.pools.setters import Setter  # most programs need no search

    *path, name = step.removeprefix(_CALL).split(".")
    owner: Any = module
    for one in path:  # ``from package import module`` has yet to import it
        owner = getattr(owner, one) if hasattr(owner, one) else import_module(f"{owner.__name__}.{one}")
    return Setter(module.__name__.partition(".")[0], owner, name, is_named=is_setter((module.__name__, step)))


def part_of(owner: Any, step: Step) -> Any:
    """Return an attribute or an item."""
    if isinstance(step, tuple):
        return owner[step[0]]
    return vars(owner)[step] if isinstance(owner, type) else getattr(owner, step)


def assign(place: Place, value: Any) -> None:
    """Put a value at a place. `MISSING` empties it."""
    owner, step = value_at((place[0], *place[1:][:-1])), place[-1]
    if step == OF_LIBRARY:
        read, write = LIBRARY_SETTINGS[place[0]]
        for name, old in read(owner).items():
            if name in value and value[name] != old:
                write(owner, name, value[name])
    elif is_call(place):
        if value:  # or the library may lack the function
            _setter(owner, str(step)).write(value)
    elif value is MISSING:
        owner.pop(step[0]) if isinstance(step, tuple) else delattr(owner, step)
    elif isinstance(step, tuple):
        owner[step[0]] = value
    else:
        setattr(owner, step, value)


def label_of(place: Place) -> str:
    """Return a place as the program would write it."""
    if place[-1] == OF_LIBRARY:
        return f"the settings of {place[0]}"
    if is_call(place):
        return f"a variable behind {place[0]}.{str(place[-1]).removeprefix(_CALL)}"
    return "".join(f"[{step[0]!r}]" if isinstance(step, tuple) else f".{step}" for step in place)[1:]


def places_in(module: str) -> Iterator[Place]:
    """Yield the variables of one of the program's modules, and the places within its definitions."""
    for name in list(vars(sys.modules[module])):
        if not name.startswith("__"):
            yield from places_at(module, name)


def places_at(module: str, name: str) -> Iterator[Place]:
    """Yield a variable. If the module defines a class or a function there, also yield the places within that."""
    yield module, name
    value = value_at((module, name))
    if not issubclass(type(value), type | FunctionType) or (value.__module__, value.__name__) != (module, name):
        return
    if type(value) is FunctionType:
        yield from (
            (module, name, one) for one in ("__defaults__", "__kwdefaults__", "__dict__") if getattr(value, one)
        )
        return
    is_plain = type(value) in (type, abc.ABCMeta)  # any other metaclass keeps its own machinery among the attributes
    for attribute, one in list(vars(value).items()):
        is_internal = attribute.startswith(("__", "_abc_"))
        if type(one) is FunctionType or (not is_internal and (is_plain or type(one) in SCALARS)):
            yield module, name, attribute


def variables_by_id() -> dict[int, Place]:
    """Return the variable that first held each object with an identity. The script's own do not count."""
    found: dict[int, Place] = {}
    own = own_modules()
    script = sys.modules.get("__main__")
    for name, module in sorted(sys.modules.copy().items(), key=lambda item: item[0] in own):
        if type(module) is ModuleType and module is not script:
            for variable, value in list(vars(module).items()):
                if not variable.startswith("__") and type(value) not in SCALARS:
                    found.setdefault(id(value), (name, variable))
    return found


def variable_of(value: object, variables: dict[int, Place]) -> Place | None:
    """Return the variable by which another process finds its own version of an object, if there is one."""
    place = None if type(value) in SCALARS else variables.get(id(value))
    return place if place is not None and value_at(place) is value and has_identity(value) else None


def assigned_places() -> set[Place]:
    """Return the places in other modules that the program's source assigns, as in ``mpmath.mp.dps = 50``, or by calls.

    A match in a text or in dead code does no harm, since only the current value of the place counts.
    """
    found: set[Place | None] = set()
    variables: dict[int, Place] = {}
    for name, file in {"__main__": getattr(sys.modules["__main__"], "__file__", None), **own_modules()}.items():
        for root, steps, imported in _assignments_in(file) if file else ():
            value: Any = vars(sys.modules[name]).get(root)
            start: Place | None
            if imported or type(value) in SCALARS:
                start = imported
            elif issubclass(type(value), ModuleType):
                start = (value.__name__,)
            elif isinstance(value, type | FunctionType):
                start = value.__module__, value.__name__
            else:
                variables = variables or variables_by_id()
                start = variable_of(value, variables)
            if start and start[0] != name:
                rest = [*start[1:], *steps]
                found.add(_of_call(start[0], rest[:-1]) if rest[-1] == _CALL else _in_last_module(start[0], rest))
    return {place for place in found if place is not None}


def _of_call(module: str, steps: list[Step]) -> Place | None:
    """Return the place of a call. Of Python and NumPy, only functions such as ``setbufsize`` are searched."""
    package, name = str(module).partition(".")[0], ".".join(map(str, steps))
    is_searched = package not in (*sys.stdlib_module_names, "numpy") or name.startswith("set")
    is_known = package in ("taskgraph", "mpi4py", "matplotlib", "logging", "decimal") or is_of_program(module)
    return (module, _CALL + name) if is_searched and name and not (is_known or _OF_RANK.search(module + name)) else None


def _in_last_module(module: str, steps: list[Step]) -> Place | None:
    """Return a place as seen from the innermost module, whose import must precede it. None: it is not a setting."""
    while len(steps) > 1 and issubclass(type(inner := value_at((module, steps[0]))), ModuleType):
        module, steps = inner.__name__, steps[1:]
    package = module.partition(".")[0]
    is_of_process = package in sys.stdlib_module_names and not is_of_program(module)  # such as `sys.stdout`
    return None if is_of_process or package in ("taskgraph", "mpi4py", "__main__") else (module, *steps)


def _assignments_in(file: str) -> list[_Statement]:
    with own_work(), suppress(OSError):
        return _scan(file, os.stat(file).st_mtime_ns)
    return []


@lru_cache(4096)
def _scan(file: str, version: int) -> list[_Statement]:
    source = Path(file).read_text(encoding="utf-8", errors="replace") if file.endswith(".py") else ""
    found: list[_Statement] = [
        (root, [*attributes.split(".")[1:], *([(key,)] if key else [])], None)
        for root, attributes, key in set(_ASSIGNMENT.findall(source))
        if attributes or key
    ]
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        found += _calls_in(ast.parse(source))
    return found


def _calls_in(tree: ast.AST) -> Iterator[_Statement]:
    """Yield the calls that may make settings: those with the name of a setter, and those whose result is not used."""
    imports: dict[str, Place] = {}
    calls, unused = list[ast.Call](), set[ast.AST]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports |= {one.asname: (one.name,) for one in node.names if one.asname}
            imports |= {top: (top,) for one in node.names if not one.asname and (top := one.name.partition(".")[0])}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            imports |= {one.asname or one.name: (node.module, one.name) for one in node.names}
        elif isinstance(node, ast.Expr | ast.withitem):
            unused.add(node.value if isinstance(node, ast.Expr) else node.context_expr)
        elif isinstance(node, ast.Call):
            calls.append(node)
    for call in calls:
        steps, node = list[Step](), call.func
        while isinstance(node, ast.Attribute):
            steps, node = [node.attr, *steps], node.value
        if isinstance(node, ast.Name) and (call in unused or _SETTER.search(str(steps[-1] if steps else node.id))):
            start = imports.get(node.id)
            yield node.id, [*steps, _CALL], None if start and is_of_program(start[0]) else start
