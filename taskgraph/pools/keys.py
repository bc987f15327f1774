"""Compute the digest by which a recorded result is matched with a call.

Two calls that may give different results must get different digests. The reverse is only an aim, since a needless
difference merely repeats a call. The digest is that of a pickle, which is never loaded, with these changes:

- The program's functions and classes count by their code and by the variables that they read, in whichever module they
  are. File names and line numbers do not count.
- A library's functions and classes count by their name and the library's version.
- Whatever differs between processes is left out: the identity of strings, the order of sets, cloudpickle's class ids.
- So is how equal values lie in memory: the order of an array, and whether an object is in its `NormalForm`.
- So is what differs between versions of Python, as far as that is known. Earlier releases have hashed it.

Checkpoints store these digests, so any change to what is hashed costs users their recorded results.
"""

from __future__ import annotations

import os
import pickle
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import cloudpickle
import numpy as np
import xxhash

from taskgraph._native.state.checks import underlying
from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.system.volatile import is_start_time
from taskgraph.core.tasks.syntax import digest_of_code, plain_name
from taskgraph.old_paths import name_in_digests
from taskgraph.pools.adapters.identities import CONTENTS
from taskgraph.pools.generators import codes_within, seeded_by
from taskgraph.pools.messages import Variable
from taskgraph.pools.pickling import CACHED_FUNCTION, SCALARS, global_generator, is_importable, is_large_array, order_of
from taskgraph.pools.traits import trait
from taskgraph.state.cpython.names import globals_assigned, globals_read, modules_imported, read_by_module
from taskgraph.state.objects.views import in_rows
from taskgraph.state.registry.adapter import normal_form_of
from taskgraph.state.registry.attributes import lasting_attributes
from taskgraph.state.source import released_digests
from taskgraph.state.source.classes import content_of_class, plain_annotations

_MOST_COPIED = 1 << 36
"""Earlier releases have copied a vast view, so they have no records with one of more bytes."""


class _Code(NamedTuple):
    """The global variables that a function's code reads, and all its names and strings."""

    variables: tuple[str, ...]
    words: frozenset[str]
    assigns_globals: bool


@lru_cache(4096)
def _analyze(code: CodeType) -> _Code:
    codes = list(codes_within(code))
    variables = {name for one in codes for name in (*(name for name, _ in globals_read(one)), *read_by_module(one))}
    words = frozenset(word for one in codes for word in (*one.co_names, *one.co_consts) if isinstance(word, str))
    return _Code(tuple(sorted(variables)), words, any(map(globals_assigned, codes)))


_traits_of_code = WeakKeyDictionary[CodeType, list[tuple[str, str, str]]]()


def _traits_of(function: FunctionType) -> list[tuple[str, str, str]]:
    code = function.__code__
    if code not in _traits_of_code:
        traits = []
        with suppress(Exception):  # a module may compute its attributes
            traits += [trait("package", one.__name__.partition(".")[0]) for one in modules_imported(codes_within(code))]
            traits += [trait("seeds", name) for name in seeded_by(function)]
        _traits_of_code[code] = traits
    return _traits_of_code[code]


def digest_of_numbers(value: object) -> bytes:
    """Return what `KeyPickler` would for lists and tuples of numbers, in a fraction of its time."""
    return xxhash.xxh3_128_digest(pickle.dumps(value, 5) + b"[]")


def _digest_of_rows(array: Any) -> int:
    found = xxhash.xxh3_128()
    for piece in in_rows(array, 1 << 22):
        found.update(piece.data)
    return found.intdigest()


def _described_by(*content: object) -> tuple[Any, ...]:
    """Return a reduction that holds the content as its state, so that the content may refer back to the object."""
    return object, (), content


class KeyPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Computes the digest of one value.

    Parameters
    ----------
    digest_of_array
        Returns the digest of a large array's bytes.
    imported
        The program's modules that a function may import by itself, and whose variables the driver may have changed.
    as_released
        Whether to compute what earlier releases did, which holds only for this version of Python.
    by_layout
        Whether it counts how values lie in memory, as it does in the digests that earlier releases have stored.
    once
        Applies a costly function to an object, or returns the result that it has kept.

    Attributes
    ----------
    read
        The variables of the program that the value reads, including the names of its functions and classes.
    words
        The names and strings in its code.
    variables
        The global variables that it reads, by name.
    traits
        Its traits, except for those variables.
    assigns_globals
        Whether any of its functions assigns a global variable.
    """

    def __init__(
        self,
        digest_of_array: Callable[[Any], int],
        imported: Collection[str] = (),
        *,
        as_released: bool = False,
        by_layout: bool = False,
        once: Callable[[Any, Callable[[Any], Any]], Any] = lambda value, compute: compute(value),
    ) -> None:
        self._hash = xxhash.xxh3_128()
        super().__init__(SimpleNamespace(write=self._hash.update), protocol=5)
        self._digest_of_array, self._imported, self._as_released = digest_of_array, imported, as_released
        self._by_layout, self._once = by_layout or as_released, once
        self.words: set[str] = set()
        self._strings: set[str] = set()
        self._modules: dict[str, ModuleType] = {}
        self._libraries: set[str] = set()
        self._our_modules: set[int] = set()
        self._sets: dict[int, tuple[object, list[object]]] = {}
        self.read: dict[Variable, object] = {}
        self.variables: dict[str, object] = {}
        self.traits: set[tuple[str, str, str]] = set()
        self.assigns_globals = False

    def digest(self, value: object) -> bytes:
        """Return the digest. If the value cannot be described, it is random and matches nothing."""
        try:
            self.dump(value)
            self._dump_attributes()
        except Exception:
            return os.urandom(16)
        self._hash.update(repr(self._surroundings()).encode())
        return self._hash.digest()

    def places_of(self, ids: Collection[int]) -> dict[int, int]:
        """Return the number of each of some objects within the hashed pickle, by id. -1 if it is not there as such."""
        memo = self.memo.copy()
        memo |= {key: memo[id(items)] for key, (_, items) in self._sets.items() if id(items) in memo}
        return {key: memo[key][0] if key in memo else -1 for key in ids}

    def _dump_attributes(self) -> None:
        """Add every variable of the program's modules whose name occurs in the code, as in ``helper.RATE``."""
        done: set[tuple[str, str]] = set()
        while self.words:
            self._modules |= {name: sys.modules[name] for name in self.words.intersection(self._imported)}
            named = {(name, word) for name, one in self._modules.items() for word in self.words & vars(one).keys()}
            if named <= done:
                return
            for name, word in sorted(named - done):
                self.dump((name, self._variables(vars(self._modules[name]), [word])))
            done |= named

    def _surroundings(self) -> list[object]:
        packages = {name.partition(".")[0] for name in self._libraries} - {"taskgraph", "cloudpickle"}
        packages -= set() if self._as_released else sys.stdlib_module_names
        found: list[object] = [_version_of(name) for name in sorted(packages)]
        for name in packages - sys.stdlib_module_names:
            self.traits |= {trait("package", name), trait("version", name, _version_of(name))}
        if not self.words.isdisjoint(("environ", "getenv")):
            named = self.words | self._strings
            variables = sorted((name, without_scratch(value)) for name, value in os.environ.items() if name in named)
            found += variables
            self.traits.update(trait("environment", *item) for item in variables)
        if not self.words.isdisjoint(("argv", "parse_args", "parse_known_args")):
            found += sys.argv[1:]
            self.traits.add(trait("command", "", sys.argv[1:]))
        return found

    def persistent_id(self, value: Any) -> object:
        """Describe the built-in types for which pickle does not call `reducer_override`."""
        cls = type(value)
        if cls is str:
            self._strings.add(value)
            # Pickle passes on the very object that a class has as its module. An equal text of the user is another.
            text = name_in_digests(value) if id(value) in self._our_modules else value
            return b"s:" + text.encode("utf-8", "surrogatepass")
        if (cls is set or cls is frozenset) and SCALARS.issuperset(map(type, value)):
            return self._sets.setdefault(id(value), (value, [cls, *sorted(value, key=repr)]))[1]
        return None

    def reducer_override(self, value: Any) -> Any:
        """Describe an object."""
        cls = type(value)
        if cls is FunctionType or issubclass(cls, type):
            if _is_of_library(value):
                self._libraries.add(value.__module__)
                self._our_modules.add(id(value.__module__))
                return NotImplemented
            self.read.setdefault((value.__module__, value.__name__), value)
            return self._function(value) if cls is FunctionType else self._class(value)
        if cls is np.ndarray or issubclass(cls, np.number) or is_large_array(value):
            return self._array(value)
        if not self._by_layout and (form := normal_form_of(cls)):
            return _described_by(cls, sorted(lasting_attributes(self._once(value, form.of)).items()))
        if issubclass(cls, ModuleType):
            return self._module(value)
        if cls is CodeType:
            return _described_by(self._digest_of_code(value))
        if issubclass(cls, Enum) and not self._as_released:
            return _described_by(cls, value.name, value.value)
        if issubclass(cls, PurePath) and cls.__module__.startswith("pathlib") and not self._as_released:
            return _described_by(repr(value))
        if cls is TypeVar:
            return _described_by(repr(value))
        if (content := CONTENTS.get((cls.__module__, cls.__name__))) is not None:
            return _described_by(cls, content(value))
        return global_generator(value) or self._object(value)

    def _array(self, array: Any) -> Any:
        dtype, order = array.dtype, order_of(array) if self._by_layout else "C"
        items, place = underlying(array)
        if place and not (self._by_layout and array.nbytes <= _MOST_COPIED):
            return _described_by(repr(dtype), place, items if dtype.hasobject else self._digest_of_array(array))
        if is_large_array(array):
            is_as_sent = not place and order == order_of(array)
            digest = self._digest_of_array(array) if is_as_sent else self._once(array, _digest_of_rows)
            return _described_by(repr(dtype), array.shape, order, digest)
        if dtype.kind in ("biufc" if self._by_layout else "biufcSUMm"):
            return _described_by(type(array), f"{dtype.str}{array.shape}{order}", array.tobytes())
        return self._object(array if self._by_layout else np.require(array, requirements=["C", "W"]))

    def _digest_of_code(self, code: CodeType) -> bytes:
        return released_digests.of_call(code) if self._as_released else digest_of_code(code).encode()

    def _function(self, function: FunctionType) -> Any:
        code, digest = _analyze(function.__code__), self._digest_of_code(function.__code__)
        name = function.__qualname__ if self._as_released else plain_name(function.__qualname__)
        self.words |= code.words
        self.traits.update(_traits_of(function), [trait("code", function.__code__.co_qualname, digest)])
        self.assigns_globals |= code.assigns_globals
        return _described_by(
            f"{function.__module__} {name} {function.__name__} {digest.hex()}",
            self._variables(function.__globals__, code.variables),
            function.__closure__,
            function.__defaults__,
            function.__kwdefaults__,
            _annotations_of(function, as_released=self._as_released),
            vars(function),
        )

    def _variables(self, namespace: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
        found = {name: namespace[name] for name in names if name in namespace}
        found |= {name: "the time" for name, one in found.items() if type(one) is float and is_start_time(one)}
        self.variables |= found
        module = namespace.get("__name__", "__main__")
        self.read |= {(module, name): value for name, value in found.items()}
        return found

    def _class(self, cls: type) -> Any:
        if cls.__module__ == "builtins" and not cls.__flags__ & 1 << 9:  # no heap type: NoneType, for example
            return _described_by(repr(cls))
        content = released_digests.of_class_in_call(cls) if self._as_released else content_of_class(cls)
        return _described_by(cls.__name__, type(cls), cls.__bases__, content)

    def _module(self, module: ModuleType) -> Any:
        name = module.__name__
        if sys.modules.get(name) is not module:
            return NotImplemented  # cloudpickle takes it by value
        if is_of_program(name) or getattr(module.__spec__, "origin", None) is None:
            self._modules[name] = module
        else:
            self._libraries.add(name)
        return _described_by(name_in_digests(name))

    def _object(self, value: Any) -> Any:
        reduce = self.dispatch_table.get(type(value))
        try:
            reduced = value.__reduce_ex__(5) if reduce is None else reduce(value)
        except RecursionError:
            raise
        except Exception:
            # The call itself can be pickled, so this is a lock or a handle in a module, which its source accounts for.
            return _described_by(type(value), getattr(value, "__dict__", None))
        if isinstance(reduced, str) and not is_of_program(module := getattr(value, "__module__", None)):
            self._libraries.add(str(module))
        elif type(value) is CACHED_FUNCTION and not self._as_released:
            own = {name: one for name, one in vars(value).items() if name[:2] != "__" and name != "cache_parameters"}
            return _described_by(reduced, value.cache_parameters(), value.__wrapped__, own)
        elif isinstance(reduced, str):
            return _described_by(reduced, type(value), getattr(value, "__dict__", None))  # such as a cached function
        return reduced


def _annotations_of(function: FunctionType, *, as_released: bool) -> object:
    try:
        return function.__annotations__ if as_released else plain_annotations(function.__annotations__)
    except Exception:  # Python 3.14 evaluates them only now, and they may name what only a type checker imports
        return getattr(function, "__annotate__", None)


def _is_of_library(definition: Any) -> bool:
    return not is_of_program(definition.__module__) and is_importable(definition)


def _version_of(package: str) -> str:
    return str(getattr(sys.modules.get(package), "__dict__", {}).get("__version__"))
