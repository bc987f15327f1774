"""How objects of each type are saved, and restored in place."""

from __future__ import annotations

import array
import collections
import contextlib
import csv
import ctypes
import datetime
import decimal
import functools
import gc
import inspect
import io
import itertools
import json
import logging
import pickle
import random
import sqlite3
import struct
import threading
import types
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from contextvars import ContextVar
from typing import Any, TypeGuard

import numpy as np
import xxhash

from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_class_of_function, is_of_library, is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state import files
from taskgraph.state.adapter import SCRATCH_OBJECTS, Adapter, adapter_of, full_name, is_for_steps, libraries
from taskgraph.state.added_attributes import WITH_ADDED
from taskgraph.state.attributes import (
    ATOMS,
    array_attributes,
    attributes_of,
    builtin_type,
    class_data,
    defines,
    dict_of,
    is_found_by_name,
    named,
    set_attributes,
    slots_of,
)
from taskgraph.state.comparison import is_same
from taskgraph.state.cpython.itertools_fields import HAVE_PICKLES, reduce_iterator
from taskgraph.state.cpython.sets import fill_set, layout_of
from taskgraph.state.draws import plain_pickle, reduce_without_draws
from taskgraph.state.generators import SUSPENDED
from taskgraph.state.iterators import ITERATOR
from taskgraph.state.kind import Kind, Memory, Parts
from taskgraph.state.packed import LARGE, ArrayContent, is_large
from taskgraph.state.pointers import pointer_bytes
from taskgraph.state.random_state import GENERATOR, PYTHON_GENERATOR, SEED_SEQUENCE, STATEFUL_GENERATOR
from taskgraph.state.reopened import FILE_TO_WRITE, can_be_reopened
from taskgraph.state.views import base_of, own_memory

IDENTITIES = (
    weakref.ref, *weakref.ProxyTypes, logging.Logger, threading.Thread,  threading.Condition,
    futures.Executor, ContextVar, struct.Struct, np.lib.npyio.NpzFile, ctypes.CDLL,
    ctypes._CFuncPtr,  # type: ignore[attr-defined]
)  # fmt: skip
"""Types of objects without a state to restore. The restarted function has made an equal one."""

BASE = "(base)"
"""Ends the path of an array that only its view leads to. Of this array the program sees no more than the view."""


def may_be_address(value: object) -> TypeGuard[int]:
    """Return whether a value may be the address of an object, as `id` returns it. A smaller number is none."""
    return type(value) is int and value > LOWEST_ADDRESS


LOWEST_ADDRESS = 1 << 32
"""Integers up to this one are never addresses."""


class _Array(Kind):
    """An array. A subclass may have attributes."""

    levels = 2

    def parts(self, value: Any) -> Parts:
        if type(value) is np.ndarray and value.base is None and not value.dtype.hasobject:
            return ()
        base = base_of(value)
        inner = [(BASE, base)] if base is not None else _items(np.asarray(value).flat) if value.dtype.hasobject else ()
        return [*named(array_attributes(value)), *inner]

    def content(self, value: Any) -> Any:
        attributes = array_attributes(value)
        is_elsewhere = base_of(value) is not None or not (value.flags.writeable or value.flags.owndata)
        if is_elsewhere:
            return (None, attributes) if attributes else None
        return np.array(value, copy=True, subok=False), attributes

    def borrow(self, value: Any) -> Any:
        if type(value) is np.ndarray and value.nbytes < LARGE and value.flags.owndata and value.base is None:
            return value.copy(order="K"), {}  # as `content`, for each of thousands of records
        return (ArrayContent(value), {}) if is_large(value) and value.flags.writeable else self.content(value)

    def fill(self, value: Any, content: Any) -> None:
        data, attributes = content
        if type(value) is not np.ndarray:
            set_attributes(value, array_attributes(value), attributes)
        if data is None:
            return
        was_locked = not value.flags.writeable
        if was_locked:
            value.flags.writeable = True
        if value.dtype != data.dtype:
            value.dtype = data.dtype
        if value.shape != data.shape:
            value.resize(data.shape, refcheck=False)
        np.asarray(value)[...] = data
        if was_locked:
            value.flags.writeable = False

    def memory(self, value: Any) -> Memory | None:
        return None if value.dtype.hasobject else Memory(np.asarray(value), whole=base_of(value))

    def detached(self, content: Any) -> object:
        data = content[0]
        return data if data is None or base_of(data) is None else data.copy(order="K")

    def numbers(self, value: Any) -> Any:
        return np.asarray(value)

    def set_numbers(self, value: Any, numbers: Any) -> None:
        if value.shape != numbers.shape and base_of(value) is not None:
            own_memory(value)
        self.fill(value, (numbers, array_attributes(value)))


class _Sequence(Kind):
    levels = 2

    def __init__(self, *, is_made_again: bool = False) -> None:
        self.is_made_again = is_made_again

    def parts(self, value: Any) -> Parts:
        return _items(_elements(value))

    def content(self, value: Any) -> Any:
        return (value.copy(), {}) if type(value) is list else (_elements(value), attributes_of(value))

    def fill(self, value: Any, content: Any) -> None:
        builtin = _builtin(value, (list, collections.deque))
        builtin.clear(value)
        builtin.extend(value, content[0])
        set_attributes(value, attributes_of(value), content[1])

    def items(self, value: Any) -> object:
        return value if type(value) is list else None


class _Memory(Kind):
    """A `bytearray`, an `array.array`, or a number, array or structure of `ctypes`. Views of it stay valid.

    Pointers are saved as null, and a restore leaves them as they are.
    """

    levels = 1
    has_attributes = False

    def content(self, value: Any) -> Any:
        if (pointers := pointer_bytes(type(value))).size:
            memory = np.frombuffer(bytearray(value), np.uint8)
            memory[pointers] = 0
            return memory.tobytes()
        return bytes(memoryview(value).cast("B")) if memoryview(value).nbytes else b""

    def fill(self, value: Any, content: Any) -> None:
        if (pointers := pointer_bytes(type(value))).size:
            saved = np.frombuffer(bytearray(content), np.uint8)
            saved[pointers] = np.frombuffer(bytes(value), np.uint8)[pointers]
            content = saved.tobytes()
        with memoryview(value) as memory:
            if memory.nbytes == len(content):
                if content:
                    memory.cast("B")[:] = content
                return
        del value[:]
        value.extend(content) if isinstance(value, bytearray) else value.frombytes(content)


class _MemoryView(Kind):
    """A `memoryview`. The object behind it may be of any type, so the memory is part of the state too."""

    def parts(self, value: Any) -> Parts:
        return [(".obj", value.obj)]

    def content(self, value: Any) -> Any:
        return None if value.readonly else np.array(value)

    def fill(self, value: Any, content: Any) -> None:
        np.asarray(value)[...] = content


class _Set(Kind):
    levels = 2
    order = 1

    def parts(self, value: Any) -> Parts:
        return named(attributes_of(value))

    def content(self, value: Any) -> Any:
        return _elements(value), layout_of(value), attributes_of(value)

    def fill(self, value: Any, content: Any) -> None:
        elements, layout, attributes = content
        set.clear(value)
        fill_set(value, elements, layout)
        set_attributes(value, attributes_of(value), attributes)

    def items(self, value: Any) -> object:
        return value if type(value) is set else None


def _elements(value: Any) -> list[object]:
    """Return the elements of a container in their order, also if a subclass has another one."""
    return list(_builtin(value, (list, set, collections.deque)).__iter__(value))


def label_of_item(key: object, at: int) -> str:
    """Return what the item of a dictionary adds to its path, given its key and its position."""
    is_plain = isinstance(key, (str, int, float, bytes, tuple)) and len(repr(key)) < 40 and not may_be_address(key)
    return f"[{key!r}]" if is_plain else f"[#{at}]"


class _Dict(Kind):
    """A dictionary. Its attributes may be its items, after ``self.__dict__ = self``."""

    levels = 2
    order = 1

    def parts(self, value: Any) -> Parts:
        for at, (key, item) in enumerate(self._copy(value).items()):
            yield label_of_item(key, at), item
        yield from named(self._attributes(value) or {})

    def content(self, value: Any) -> Any:
        if type(value) is dict:
            copy = value.copy()
            return list(copy), list(copy.values()), {}
        copy = self._copy(value)
        return list(copy), list(copy.values()), self._attributes(value)

    def fill(self, value: Any, content: Any) -> None:
        builtin, (keys, items, attributes) = self._builtin(value), content
        builtin.clear(value)
        for key, item in zip(keys, items, strict=True):
            builtin.__setitem__(value, key, item)
        if attributes is None:
            value.__dict__ = value
        else:
            set_attributes(value, attributes_of(value), attributes)

    def items(self, value: Any) -> object:
        has_more = isinstance(value, collections.OrderedDict | collections.defaultdict) or slots_of(type(value))
        return value if type(value) is collections.OrderedDict or not has_more else None

    @staticmethod
    def _builtin(value: Any) -> Any:
        """Return the type whose methods know the order of the items. A `dict` knows nothing of `move_to_end`."""
        return _builtin(value, (collections.OrderedDict, dict))

    def _copy(self, value: Any) -> dict[object, object]:
        """Return a plain dictionary with the same items. The end of an object may remove an item from the other one."""
        is_plain = self._builtin(value) is dict
        return dict.copy(value) if is_plain else dict(collections.OrderedDict.items(value))

    @staticmethod
    def _attributes(value: Any) -> dict[str, object] | None:
        if dict_of(value) is value:
            return None
        is_default = isinstance(value, collections.defaultdict)
        return attributes_of(value) | ({"default_factory": value.default_factory} if is_default else {})


class _Tuple(Kind):
    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return _items(value)


class _Function(Kind):
    """A function. Only those that the restarted function makes get their default arguments back."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            if name != "__classdict__":  # for annotations, since Python 3.14; the class itself has all of it
                yield f" closure {name}", cell
        yield from ((f" default {at}", one) for at, one in enumerate(value.__defaults__ or ()))
        yield from ((f" default {name}", one) for name, one in (value.__kwdefaults__ or {}).items())
        yield from named(value.__dict__)

    def content(self, value: Any) -> Any:
        defaults: Any = (value.__defaults__, value.__kwdefaults__)
        if not any(defaults) or is_of_library(value) or is_at_module_level(value):
            defaults = None
        return (dict(value.__dict__), defaults) if value.__dict__ or defaults else None

    def fill(self, value: Any, content: Any) -> None:
        attributes, defaults = content
        value.__dict__.clear()
        value.__dict__.update(attributes)
        if defaults:
            value.__defaults__, value.__kwdefaults__ = defaults


class _Cell(Kind):
    levels = 1

    def parts(self, value: Any) -> Parts:
        return () if value == types.CellType() else [("", value.cell_contents)]

    def content(self, value: Any) -> Any:
        return None if value == types.CellType() else (value.cell_contents,)

    def fill(self, value: Any, content: Any) -> None:
        if content is None:
            del value.cell_contents
        else:
            value.cell_contents = content[0]


class _Method(Kind):
    """A method of an object. If the object is pickled, so is the method (`kind_of`)."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".__self__", value.__self__), (".__func__", getattr(value, "__func__", None))]


class _Partial(Kind):
    has_attributes = False
    is_fixed = True

    def parts(self, value: Any) -> Parts:
        yield ".func", value.func
        yield from ((f".args[{at}]", one) for at, one in enumerate(value.args))
        yield ".keywords", value.keywords
        yield from named(value.__dict__)

    def content(self, value: Any) -> Any:
        return value.func, value.args, value.keywords, value.__dict__

    def fill(self, value: Any, content: Any) -> None:
        value.__setstate__(content)


class _DictView(Kind):
    """What `keys`, `values` or `items` of a dictionary has returned, or a `MappingProxyType`."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".mapping", one) for one in gc.get_referents(value)]


def reduced(value: Any) -> Any:
    """Return how pickle copies an object. Python 3.12 deprecates it for `itertools`, and 3.14 has removed it."""
    if not HAVE_PICKLES and type(value).__module__ == "itertools":
        return reduce_iterator(value)
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return reduce_without_draws(value, 4)


class _Cached(Kind):
    """A function with a cache. `LoopState` keeps its results."""

    has_attributes = False
    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".__wrapped__", value.__wrapped__)]


class _Event(Kind):
    levels = 1
    has_attributes = False

    def content(self, value: Any) -> Any:
        return value.is_set()

    def fill(self, value: Any, content: Any) -> None:
        if content:
            threading.Event.set(value)
        else:
            threading.Event.clear(value)


class _ThreadLocal(Kind):
    """A `threading.local`. The settings of a thread have the values of one at module level (`settings.take`)."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return named(vars(value))

    def content(self, value: Any) -> Any:
        return dict(vars(value))

    def fill(self, value: Any, content: Any) -> None:
        vars(value).clear()
        vars(value).update(content)


class _Variable(Kind):
    """A `ContextVar`. The settings of a thread have its value (`settings.take`), and it refers to its default."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".default", one) for one in gc.get_referents(value)]


class _Future(Kind):
    """A call in a thread of the program, such as one that loads the next batch. Its result is part of the state."""

    def parts(self, value: Any) -> Parts:
        try:
            return [(".result()", value.exception(_PATIENCE_S) or value.result())]
        except futures.TimeoutError:
            raise pickle.PicklingError(f"its result did not arrive within {_PATIENCE_S:.0f} s") from None


_PATIENCE_S = 60.0
"""How long to wait for the result of a future, in seconds."""


class _Decimals(Kind):
    """The precision of `decimal` and its other settings. The program may hold those of the thread."""

    levels = 2

    def content(self, value: Any) -> Any:
        return value.__reduce__()[1]

    def fill(self, value: Any, content: Any) -> None:
        restored = decimal.Context(*content)
        for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "flags", "traps"):
            setattr(value, name, getattr(restored, name))


class _Opaque(Kind):
    """An object that is pickled with what refers to it. Its content here is only a checksum."""

    def content(self, value: Any) -> Any:
        if digest := adapter_of(type(value)).digest:  # the pickle of a table changes when it is read
            return digest(value)
        found = xxhash.xxh3_64()
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
            found.update(_progress_of(value))
            found.update(plain_pickle(value, buffer_callback=lambda one: found.update(one.raw())))
        return found.intdigest()


def _progress_of(value: Any) -> bytes:
    """Return what shows that an object has changed which pickle refuses: a checksum, a database, a compressor."""
    if isinstance(value, sqlite3.Connection) and files.path_of(value):
        return b""  # the changes are in its file
    if hasattr(value, "digest"):
        return bytes(value.digest())
    if type(value).__module__ == "zlib":
        return bytes(value.copy().flush())
    return repr([getattr(value, name, None) for name in ("total_changes", "line_num", "attrs")]).encode()


class _Caller(Kind):
    """An object that calls functions of the program, which may have given it attributes that are numbers or text."""

    levels = 1
    is_fixed = True

    def parts(self, value: Any) -> Parts:
        has_own = hasattr(value, "__dict__") and not isinstance(value, np.ufunc)
        found = [*vars(value).values()] if has_own else gc.get_referents(value)
        return _items(one for one in found if callable(one))

    def content(self, value: Any) -> Any:
        return {name: one for name, one in dict_of(value).items() if issubclass(type(one), ATOMS)} or None

    def fill(self, value: Any, content: Any) -> None:
        dict_of(value).update(content)


class _Names(Kind):
    """The variables of a module, or the attributes and methods of a class."""

    levels = 1
    has_names = True

    def parts(self, value: Any) -> Parts:
        return named(self.content(value))

    def content(self, value: Any) -> Any:
        return {
            name: one
            for name, one in list(vars(value).items())
            if not (name in ("__builtins__", "__warningregistry__", "__slotnames__") or is_found_by_name(one))
        }

    def fill(self, value: Any, content: Mapping[str, object]) -> None:
        now = self.content(value)
        for name in now.keys() - content.keys():
            delattr(value, name)
        assign: Any = type.__setattr__ if isinstance(value, type) else setattr  # not that of a metaclass
        for name, one in content.items():
            if name not in now or now[name] is not one:
                assign(value, name, one)

    def items(self, value: Any) -> object:
        return value


class _Class(_Names):
    """A class that the program has made."""

    levels = 0
    is_fixed = True

    def content(self, value: Any) -> Any:
        methods = {name: one for name, one in vars(value).items() if isinstance(one, _METHODS)}
        return class_data(value) | methods

    def parts(self, value: Any) -> Parts:
        yield from named(class_data(value))
        yield from named({name: one for name, one in vars(value).items() if is_of_program(type(one).__module__)})
        yield from named(getattr(value, "_member_map_", {}))  # of an enumeration
        for name, one in vars(value).items():
            functions = [getattr(one, part, None) for part in ("__func__", "fget", "fset")]
            yield from ((f".{name}", part) for part in (one, *functions) if isinstance(part, types.FunctionType))
        yield from ((f".__bases__[{at}]", base) for at, base in enumerate(value.__bases__))


_METHODS = types.FunctionType, staticmethod, classmethod, property


class _Object(Kind):
    """An object whose attributes are its state."""

    levels = 1

    def parts(self, value: Any) -> Parts:
        yield from named(attributes_of(value))
        if is_class_of_function(type(value)):
            yield ".__class__", type(value)

    def content(self, value: Any) -> Any:
        return attributes_of(value)

    borrow = content

    def fill(self, value: Any, content: Any) -> None:
        set_attributes(value, attributes_of(value), content)

    def items(self, value: Any) -> object:
        cls = type(value)
        if slots_of(cls):
            return None if cls.__dictoffset__ or builtin_type(cls) is not object else value
        return value if cls.__dictoffset__ else None


class _Record(_Object):
    """A tuple with attributes, such as an object of a class derived from a named tuple."""

    def parts(self, value: Any) -> Parts:
        yield from _items(tuple.__iter__(value))
        yield from super().parts(value)


class _Reduced(Kind):
    """An object that restores its state by ``__setstate__``."""

    def content(self, value: Any) -> Any:
        return reduce_without_draws(value, 4)[2]

    def fill(self, value: Any, content: Any) -> None:
        # A library may not restore all of an object, and may refuse to assign a constant.
        if not is_same(self.content(value), content, _DEEP):
            value.__setstate__(content)


_DEEP = 8
"""So many levels of containers in a state are compared."""


class _Scratch(Kind):
    """An object whose content does not matter to the result."""

    is_fixed = is_given = True


AS_IT_IS, MEMORY, CALLER, SCRATCH = Kind(), _Memory(), _Caller(), _Scratch()
LOCK, OPAQUE, METHOD, NAMES, DECIMALS = Kind(), _Opaque(), _Method(), _Names(), _Decimals()
SEQUENCE, SET, DICT, TUPLE = _Sequence(), _Set(), _Dict(), _Tuple()
HANDLERS = _Sequence(is_made_again=True)
"""The handlers of a logger. A restarted function adds them again (`side_effects.LogHandlers`)."""

_KINDS: tuple[tuple[Any, Kind], ...] = (
    (ContextVar, _Variable()),
    (threading.local, _ThreadLocal()),
    ((logging.Logger, threading.Thread), WITH_ADDED),
    (IDENTITIES, AS_IT_IS),
    ((type(threading.Lock()), type(threading.RLock())), LOCK),
    (threading.Event, _Event()),
    (itertools.count, ITERATOR),
    ((type({}.keys()), type({}.values()), type({}.items()), types.MappingProxyType), _DictView()),
    (types.FunctionType, _Function()),
    (functools._lru_cache_wrapper, _Cached()),
    (types.CellType, _Cell()),
    (types.GeneratorType, SUSPENDED),
    ((types.MethodType, types.BuiltinFunctionType, types.MethodWrapperType), METHOD),
    (functools.partial, _Partial()),
    ((json.JSONDecoder, type(functools.cmp_to_key(max)), np.vectorize, np.ufunc), CALLER),
    (futures.Future, _Future()),
    ((io.StringIO, io.BytesIO), files.MEMORY_FILE),
    (type, _Class()),
    (type(csv.writer(io.StringIO())), files.WRITER),
    (np.ndarray, _Array()),
    (decimal.Context, DECIMALS),
    (random.Random, PYTHON_GENERATOR),
    (np.random.RandomState, STATEFUL_GENERATOR),
    (np.random.Generator, GENERATOR),
    (np.random.SeedSequence, SEED_SEQUENCE),
    ((list, collections.deque), SEQUENCE),
    ((bytearray, array.array, ctypes.Array, ctypes.Structure), MEMORY),
    (memoryview, _MemoryView()),
    (set, SET),
    (dict, DICT),
    ((tuple, frozenset), TUPLE),
    (types.ModuleType, NAMES),
)
HANDLE = Adapter(SCRATCH, is_given=True)
"""For objects that the code before the loop makes again, such as a communicator."""
OBJECT, REDUCED, RECORD = _Object(), _Reduced(), _Record()


def kind_of(value: object) -> Kind | None:
    """Return how to restore an object in place. None: it is pickled with the object that refers to it."""
    if id(value) in SCRATCH_OBJECTS:
        return SCRATCH
    known = kind_of_type(type(value))
    if known is METHOD:
        owner = getattr(value, "__self__", None)  # if it is pickled, it is another one after a restart
        return METHOD if isinstance(owner, _WITH_LASTING_METHODS) or kind_of(owner) is not None else None
    if known is not _DEPENDS:
        return None if known is _REPLACED else known
    if _is_copied_by_program(type(value)) and not any(map(is_refused_by_pickle, attributes_of(value).values())):
        return OBJECT
    if files.is_file(type(value)) and files.is_for_reading(value):
        return files.FILE_TO_READ
    if files.is_file(type(value)) and is_for_steps() and can_be_reopened(value):
        return FILE_TO_WRITE
    if id(value) in files.STANDARD_IDS or (files.is_file(type(value)) and files.is_closed_file(value)):
        return AS_IT_IS
    if isinstance(value, files.CSV_READER):  # of other iterators the position would be lost
        return files.READER if all(kind_of(source) is not None for _, source in files.READER.parts(value)) else None
    steps = getattr(type(value), "__next__", None)
    if steps is not None and not isinstance(steps, types.FunctionType):
        return None  # `__setstate__` may not restore the position of an iterator
    if is_filled_once(type(value)):
        return None
    if _says_its_state(value):
        copy = reduce_without_draws(value, 4)
        state = copy[2] if isinstance(copy, tuple) and len(copy) > 2 else None
        return None if state is None or state == {} else REDUCED  # an exception has {} once somebody has looked at it
    if consists_of_lists(value):
        return OBJECT
    if adapter_of(type(value)).by_attributes and not is_at_module_level(type(value)):
        return OBJECT  # its class is generated, so its own pickle would make an object of another class
    if isinstance(type(value).__reduce__, types.FunctionType) and not any(reduce_without_draws(value, 4)[2:]):
        return None  # it is made from its arguments, and has no other state
    return OBJECT if attributes_of(value) or hasattr(value, "__dict__") else None


def _is_filled_once(cls: type) -> bool:
    """Return whether the `__setstate__` of a compiled class is only made for new objects.

    With pybind11, nanobind and Boost this method constructs the object. In other compiled libraries it may add to the
    old content instead of replacing it.
    """
    method = inspect.getattr_static(cls, "__setstate__", None)
    if not isinstance(method, types.MethodDescriptorType):
        return type(method).__name__ in ("instancemethod", "nb_method") or type(method).__module__ == "Boost.Python"
    package = method.__objclass__.__module__.partition(".")[0]
    return package not in libraries.in_place


is_filled_once = PerType(_is_filled_once)


_WITH_LASTING_METHODS = *ATOMS, io.IOBase, type(datetime.datetime_CAPI)
"""The last one is what the functions of a library in C++ belong to."""

_DEPENDS, _REPLACED = Kind(), Kind()


def _kind_of_type(cls: type) -> Kind:
    """Return how to restore all objects of a type, or `_DEPENDS` if that depends on the object."""
    adapter = adapter_of(cls)
    if adapter.is_given:
        return adapter.kind or _REPLACED
    if issubclass(cls, tuple) and cls.__dictoffset__:
        return RECORD
    for types_, kind in _KINDS:
        if issubclass(cls, types_):
            return kind
    if issubclass(cls, ctypes._SimpleCData) and getattr(cls, "_type_", "P") not in "PzZO":  # these are pointers
        return MEMORY
    if adapter.kind is not None:
        return adapter.kind
    if cls is object or full_name(cls) == "mpi4py.MPI.Op":
        return AS_IT_IS  # a program compares it by `is`, or only calls it
    own = any(hasattr(cls, name) for name in ("__setstate__", "__next__"))
    is_ordinary = not own and getattr(cls, "__reduce__") is getattr(object, "__reduce__")  # noqa: B009
    return OBJECT if is_ordinary and (cls.__dictoffset__ or slots_of(cls)) else _DEPENDS


kind_of_type = PerType(_kind_of_type)


def is_data(value: object) -> bool:
    """Return whether a value is an array, a tensor or a table."""
    return isinstance(value, np.ndarray) or adapter_of(type(value)).digest is not None


def size_of_data(value: object) -> int:
    """Return the number of bytes of an array, a tensor or a table. Anything else counts as 0."""
    size = adapter_of(type(value)).size
    return value.nbytes if isinstance(value, np.ndarray) else 0 if size is None else size(value)


@PerType
def _is_copied_by_program(cls: type) -> bool:
    """Return whether the program defines how to copy objects of a class. Their copies may lack some attributes."""
    return builtin_type(cls) is object and adapter_of(cls).digest is None and defines(cls, _COPYING)


_COPYING = "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__"


def consists_of_lists(value: object) -> bool:
    """Return whether an object of a library is a container made of lists, such as a `SortedList`.

    Pickle would make it from its items, and so compare items whose attributes are restored only later.
    """
    cls: Any = type(value)
    is_container = cls.__hash__ is None and isinstance(cls.__reduce__, types.FunctionType)
    if not is_container or builtin_type(cls) is not object:
        return False
    return all(isinstance(one, _OF_CONTAINERS) or consists_of_lists(one) for one in attributes_of(value).values())


_OF_CONTAINERS = *ATOMS, list, set, types.FunctionType, types.MethodType, types.BuiltinFunctionType


def is_refused_by_pickle(value: Any) -> bool:
    """Return whether an object can neither be restored in place nor be copied, such as an open file."""
    is_proxy = type(value) in weakref.ProxyTypes  # which seems to be of the type of its target
    if (
        is_proxy
        or issubclass(type(value), ATOMS)
        or _is_copied_by_program(type(value))
        or adapter_of(type(value)).is_given
    ):
        return False
    return not can_be_pickled(value, lambda one: kind_of(one) or reduced(one))


def can_be_pickled(value: object, dump: Callable[[Any], object] = plain_pickle) -> bool:
    """Return whether a function that pickles accepts an object. Classes refuse by exceptions of any type."""
    try:
        with warnings.catch_warnings(action="ignore"):
            dump(value)
    except Exception:
        return False
    return True


def _says_its_state(value: object) -> bool:
    """Return whether `__setstate__` restores an object, and its attributes do not suffice."""
    has = hasattr(type(value), "__setstate__") and hasattr(value, "__reduce_ex__")
    return has and not adapter_of(type(value)).by_attributes


def _builtin(value: object, types_: tuple[Any, ...]) -> Any:
    """Return the built-in type of a container. Subclasses change its methods: `Counter.update` adds."""
    return type(value) if type(value) in types_ else next(one for one in types_ if isinstance(value, one))


def _items(values: Iterable[object]) -> Parts:
    return zip(map("[{}]".format, itertools.count()), values, strict=False)
