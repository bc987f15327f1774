"""Read and assign the variables that a call into any library may set, as ``xarray.set_options(...)`` does.

The search of `tg.run` finds them, and finds the same in each process. It also finds constants, which do no harm, since
only values that differ are assigned.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from types import FunctionType
from typing import Any

import cloudpickle

from taskgraph.core.system.origin import is_of_program
from taskgraph.loops.variables.within_libraries.search import SET_UP, Scope, Search, package_of
from taskgraph.loops.variables.within_libraries.variable import (
    KINDS,
    MISSING,
    AnyAttributes,
    Attribute,
    Option,
    guessed,
)
from taskgraph.pools.keys import KeyPickler
from taskgraph.pools.parts import has_identity
from taskgraph.pools.pickling import SCALARS, digest_of_array
from taskgraph.state.objects.random_state import GENERATOR_TYPES
from taskgraph.state.registry.attributes import attributes_of

Key = tuple[Any, ...]
"""The path of a variable, and the keys that lead into it."""

_MOST_ITEMS, _DEEPEST, _MOST_RECORDED_BYTES = 1000, 6, 2000
_FUNCTIONS_OF_SETTER, _FUNCTIONS_OF_OTHERS = 60, 8
"""How many functions are read. What another call than a setter changes deep in its library is its bookkeeping."""


class _Copy:
    """A value that is no scalar. `pickled` is None if it cannot be sent, and only its own process has `value`."""

    def __init__(self, digest: bytes, pickled: bytes | None, value: object = MISSING) -> None:
        self.digest, self.pickled, self.value = digest, pickled, value

    def __eq__(self, other: object) -> bool:
        return type(other) is _Copy and self.digest == other.digest

    def __repr__(self) -> str:
        """Stand for the value in the records. A large object is likely to have parts that differ from run to run."""
        return self.digest.hex() if len(self.pickled or b"") < _MOST_RECORDED_BYTES else "large"

    def __reduce__(self) -> tuple[Any, ...]:
        return _Copy, (self.digest, self.pickled)


class Setter:
    """The variables that a call of an attribute of `owner` may set. `is_named`: its name says that it is a setter."""

    def __init__(self, package: str, owner: object, name: str, *, is_named: bool) -> None:
        self._package, self._is_named = package, is_named
        scope = Scope(most_functions=_FUNCTIONS_OF_SETTER if is_named else _FUNCTIONS_OF_OTHERS)
        names = {"__name__": "__main__", "owner": owner, "called": getattr(owner, name)}
        found = Search((), scope, dict).from_program({compile(f"owner.{name}, called", "", "eval"): names}, {})
        found.sort(key=lambda one: type(one.value) is Attribute)  # it stands for the container that it holds
        self._variables = {one.path: one.value for one in found if not isinstance(one.value, GENERATOR_TYPES)}
        if package in (*sys.stdlib_module_names, "numpy") or not isinstance(names["called"], FunctionType | type):
            self._variables |= {name: option} if (option := guessed(owner, name) or _by_keywords(owner, name)) else {}
        self._copies: dict[Key, _Copy] = {}

    def read(self) -> dict[Key, object]:
        """Return the values, in a form that any process can compare."""
        found = {}
        for path, variable in self._variables.items():
            with suppress(Exception):  # reading an option calls the library
                for key, value in _entries((path,), variable):
                    found[key] = value if type(value) in SCALARS else self._copy(key, value)
        return found

    def write(self, values: Mapping[Key, object]) -> None:
        """Assign those values that differ. `...` removes one.

        A flag of a one-time setup or a handle belongs to its process. Any call but a setter that has changed one has
        started something, such as a client, and half of that state would be worse than none.
        """
        now = self.read()
        new = {key: one for key, one in values.items() if key[0] in self._variables and one != now.get(key, ...)}
        flags = [key for key, one in new.items() if one is True and len(key) == 1 and _is_flag(key[0])]
        handles = [key for key, one in new.items() if type(one) is _Copy and not one.pickled and one.value is MISSING]
        if self._is_named or not (flags or handles):
            within = tuple(f"{'.'.join(map(str, key))}." for key in handles)
            for key in (key for key in new if key not in flags + handles and not f"{key[0]}.".startswith(within)):
                _assign(self._variables[key[0]], key[1:], _loaded(new[key]))
            if handles:
                raise TypeError(f"{handles[0][0]} cannot be pickled")

    def holds_handle(self, among: Iterable[object]) -> bool:
        """Return whether one of some objects is among the values, and cannot be sent."""
        handles = {id(one.value) for one in self.read().values() if type(one) is _Copy and not one.pickled}
        return not handles.isdisjoint(map(id, among))

    def _copy(self, key: Key, value: object) -> _Copy:
        last = self._copies.get(key)
        if last is not None and last.value is value and not isinstance(value, list | set | dict):
            return last
        stream, pickled = io.BytesIO(), None
        pickler = _Pickler(stream)
        pickler.constants = self._constants
        with suppress(Exception):
            pickler.dump(value)
            pickled = stream.getvalue()
        described = (pickled if id(value) in self._constants else value) if pickled else type(value).__name__
        self._copies[key] = _Copy(KeyPickler(digest_of_array, by_layout=True).digest(described), pickled, value)
        return self._copies[key]

    @cached_property
    def _constants(self) -> dict[int, tuple[str, str]]:
        """The variables of the package with objects that it may compare by ``is``, by id."""
        return {
            id(value): (module, name)
            for module in sorted((one for one in list(sys.modules) if package_of(one) == self._package), reverse=True)
            for name, value in getattr(sys.modules[module], "__dict__", {}).copy().items()
            if not (type(value) in (*SCALARS, dict, list, set) or name[:2] == "__" or callable(value))
            and f"{module}.{name}" not in self._variables
            and has_identity(value)
        }


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    constants: Mapping[int, tuple[str, str]]

    def reducer_override(self, value: Any) -> Any:
        is_closure = type(value) is FunctionType and "<" in value.__qualname__ and not is_of_program(value.__module__)
        if is_closure or isinstance(value, (io.IOBase, *GENERATOR_TYPES)):
            raise TypeError("a copy would not do what the original does")
        if id(value) in self.constants:
            module, name = self.constants[id(value)]
            return getattr, (sys.modules[module], name)
        return super().reducer_override(value)


def _by_keywords(owner: object, name: str) -> Option | None:
    """Return the option of a pair of functions such as ``seterr(**modes)`` and ``geterr()``."""
    with suppress(Exception):
        if name.startswith("set") and type((read := getattr(owner, f"get{name[3:]}"))()) is dict:
            return Option(read, lambda modes: getattr(owner, name)(**modes))
    return None


def _is_flag(path: str) -> bool:
    return bool(SET_UP.search(path.rpartition(".")[2]))


def _entries(key: Key, variable: Any) -> Iterator[tuple[Key, object]]:
    if isinstance(variable, Attribute | Option):
        yield from [] if (value := variable.get()) is MISSING else [(key, value)]
    elif type(variable) in (list, set):
        yield from [(key, variable.copy())] if len(variable) <= _MOST_ITEMS else []
    else:
        items = KINDS[AnyAttributes].content(variable) if type(variable) is AnyAttributes else _table_of(variable)
        for name, value in list(dict.items(items)) if len(items) <= _MOST_ITEMS else ():
            if type(name) in SCALARS and type(value) is dict and value and len(key) < _DEEPEST:
                yield from _entries((*key, name), value)
            elif type(name) in SCALARS:
                yield (*key, name), value


def _table_of(variable: Any) -> Any:
    return variable if isinstance(variable, dict) else attributes_of(variable)


def _assign(variable: Any, steps: Key, value: Any) -> None:
    if isinstance(variable, Attribute | Option):
        if isinstance(variable, Attribute) and value is not MISSING:
            with suppress(Exception):  # its hook may clear a cache, or refuse what only the library may do
                setattr(variable.owner, variable.name, value)
        variable.set(value)
    elif not steps:
        variable.clear()
        (variable.extend if type(variable) is list else variable.update)(value)
    elif steps[1:]:
        table = vars(variable.owner) if type(variable) is AnyAttributes else _table_of(variable)
        if type(inner := table.get(steps[0])) is not dict:
            _assign(variable, steps[:1], inner := {})
        _assign(inner, steps[1:], value)
    elif isinstance(variable, dict):
        variable.pop(steps[0], None) if value is MISSING else variable.__setitem__(steps[0], value)
    elif type(variable) is AnyAttributes:
        Attribute(variable.owner, steps[0]).set(value)
    else:
        object.__delattr__(variable, steps[0]) if value is MISSING else object.__setattr__(variable, steps[0], value)


def _loaded(value: Any) -> Any:
    if type(value) is _Copy:
        return pickle.loads(value.pickled or b"") if value.value is MISSING else value.value
    return MISSING if value is ... else value
