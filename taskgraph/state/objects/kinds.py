"""How objects of each type are saved, and restored in place.

This module has the *kinds* for the types of Python and NumPy, and `kind_of`, which chooses the kind of an object.
`taskgraph.state.registry.kind` defines the interface and its terms. An object without a kind cannot be restored in
place. It is pickled along with the object that refers to it, so a restore replaces it by a copy.
"""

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
from taskgraph._native.state.references import Change, resize
from taskgraph.core.system.origin import is_class_of_function, is_of_library, is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state.cpython.itertools_fields import HAVE_PICKLES, reduce_iterator
from taskgraph.state.cpython.sets import fill_set, layout_of
from taskgraph.state.objects import files
from taskgraph.state.objects.added_attributes import WITH_ADDED
from taskgraph.state.objects.comparison import is_same
from taskgraph.state.objects.draws import plain_pickle, reduce_without_draws
from taskgraph.state.objects.generators import SUSPENDED
from taskgraph.state.objects.iterators import ITERATOR
from taskgraph.state.objects.packed import LARGE, ArrayContent, is_large
from taskgraph.state.objects.pointers import pointer_bytes
from taskgraph.state.objects.random_state import GENERATOR, PYTHON_GENERATOR, SEED_SEQUENCE, STATEFUL_GENERATOR
from taskgraph.state.objects.reopened import FILE_TO_WRITE, can_be_reopened
from taskgraph.state.objects.views import base_of, own_memory
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, Adapter, adapter_of, full_name, libraries
from taskgraph.state.registry.attributes import (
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
from taskgraph.state.registry.kind import Kind, Memory, Parts

IDENTITIES = (
    weakref.ref, *weakref.ProxyTypes, logging.Logger, threading.Thread,  threading.Condition,
    futures.Executor, ContextVar, struct.Struct, np.lib.npyio.NpzFile, ctypes.CDLL,
    ctypes._CFuncPtr,  # type: ignore[attr-defined]
)  # fmt: skip
"""Types of objects that have no state to restore. After a restart, the setup code creates equivalent objects."""

BASE = "(base)"
"""The label of a view's base array.

A path ends with this label if the array is reachable only through a view, so the program sees only the viewed elements.
"""


def may_be_address(value: object) -> TypeGuard[int]:
    """Return whether a value is an integer that is large enough to be an address, as returned by `id`."""
    return type(value) is int and value > LOWEST_ADDRESS


LOWEST_ADDRESS = 1 << 32
"""Integers up to this one are never addresses."""


class _Array(Kind):
    """A NumPy array. An instance of a subclass may also have attributes.

    The content of a view contains no data, because the data is saved with the base array.
    """

    levels = 2

    def parts(self, value: Any) -> Parts:
        if type(value) is np.ndarray and value.base is None and not value.dtype.hasobject:
            return ()
        base = base_of(value)
        inner = [(BASE, base)] if base is not None else _objects_in(np.asarray(value))
        return [*named(array_attributes(value)), *inner]

    def content(self, value: Any) -> Any:
        attributes = array_attributes(value)
        is_elsewhere = base_of(value) is not None or not (value.flags.writeable or value.flags.owndata)
        if is_elsewhere:
            return (None, attributes) if attributes else None
        return np.array(value, copy=True, subok=False), attributes

    def borrow(self, value: Any) -> Any:
        if type(value) is np.ndarray and value.nbytes < LARGE and value.flags.owndata and value.base is None:
            # This gives the same result as `content`, but faster. A state may have thousands of small arrays.
            return value.copy(order="K"), {}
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
            _set_dtype(value, data.dtype)
        if value.shape != data.shape:
            resize(value, data.shape)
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


def _set_dtype(array: Any, dtype: np.dtype[Any]) -> None:
    """Reinterpret an array in place, since the program refers to this object. NumPy 2.5 deprecates the attribute."""
    if hasattr(np.ndarray, "_set_dtype"):
        np.ndarray._set_dtype(array, dtype)
    else:
        array.dtype = dtype


def _objects_in(array: Any) -> Parts:
    """Return the objects that an array holds. Those of a structured array are listed field by field."""
    if not array.dtype.hasobject:
        return ()
    if not array.dtype.names:
        return _items(array.flat)
    return ((f"[{name!r}]{label}", one) for name in array.dtype.names for label, one in _objects_in(array[name]))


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
    """A `memoryview`. The underlying object may be of any type, so the viewed bytes are saved with the view."""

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
    """Return the elements of a container in their stored order, ignoring any `__iter__` of a subclass."""
    return list(_builtin(value, (list, set, collections.deque)).__iter__(value))


def label_of_item(key: object, at: int) -> str:
    """Return the label of a dictionary item: its key if that is short and plain, or else its position `at`."""
    is_plain = isinstance(key, (str, int, float, bytes, tuple)) and len(repr(key)) < 40 and not may_be_address(key)
    return f"[{key!r}]" if is_plain else f"[#{at}]"


class _Dict(Kind):
    """A dictionary. After ``self.__dict__ = self`` its attributes are its items, and are saved as None."""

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
        """Return the built-in type whose methods preserve the item order. Those of `dict` ignore `move_to_end`."""
        return _builtin(value, (collections.OrderedDict, dict))

    def _copy(self, value: Any) -> dict[object, object]:
        """Return a plain dictionary with the same items.

        Iterating over the original is unsafe, because a finalizer or a weak reference's callback may remove an item.
        """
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
    """A function. Default arguments are saved and restored only for the program's own nested functions."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            # Python 3.14 adds this cell for annotations. It only repeats the attributes of the class.
            if name != "__classdict__":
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
    """A bound method. If its object is pickled instead of restored in place, so is the method (see `kind_of`)."""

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
    """The result of a dictionary's `keys`, `values` or `items`, or a `MappingProxyType`."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".mapping", one) for one in gc.get_referents(value)]


def reduced(value: Any) -> Any:
    """Return the result of an object's ``__reduce_ex__``, which describes how pickle copies the object.

    This also works for the iterators of `itertools`, whose pickle support was deprecated in Python 3.12 and removed in
    3.14.
    """
    if not HAVE_PICKLES and type(value).__module__ == "itertools":
        return reduce_iterator(value)
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return reduce_without_draws(value, 4)


class _Cached(Kind):
    """A function decorated with `functools.cache`. `LoopState` saves the cached results separately."""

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
    """A `threading.local`. If it is at module level, `settings.take` saves its values with the thread's settings."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return named(vars(value))

    def content(self, value: Any) -> Any:
        return dict(vars(value))

    def fill(self, value: Any, content: Any) -> None:
        vars(value).clear()
        vars(value).update(content)


class _Variable(Kind):
    """A `ContextVar`. `settings.take` saves its value, so this kind only exposes its default as a part."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".default", one) for one in gc.get_referents(value)]


class _Future(Kind):
    """The future of a call in another thread, such as one that loads the next batch.

    The result is part of the state, so `parts` waits for it.
    """

    def parts(self, value: Any) -> Parts:
        try:
            return [(".result()", value.exception(_FUTURE_TIMEOUT_S) or value.result())]
        except futures.TimeoutError:
            raise pickle.PicklingError(f"its result did not arrive within {_FUTURE_TIMEOUT_S:.0f} s") from None


_FUTURE_TIMEOUT_S = 60.0
"""How long to wait for the result of a future, in seconds."""


class _Decimals(Kind):
    """A `decimal.Context`, with its precision and other settings. It may be the thread's current context."""

    levels = 2

    def content(self, value: Any) -> Any:
        return value.__reduce__()[1]

    def fill(self, value: Any, content: Any) -> None:
        restored = decimal.Context(*content)
        for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "flags", "traps"):
            setattr(value, name, getattr(restored, name))


class _Opaque(Kind):
    """An object that cannot be restored in place, and is pickled along with the object that refers to it.

    Its content is only a checksum, which serves to detect changes.
    """

    def content(self, value: Any) -> Any:
        if digest := adapter_of(type(value)).digest:  # merely reading a table can change its pickle
            return digest(value)
        found = xxhash.xxh3_64()
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):
            found.update(_progress_of(value))
            found.update(plain_pickle(value, buffer_callback=lambda one: found.update(one.raw())))
        return found.intdigest()


def shows_progress(value: object) -> bool:
    """Return whether the checksum of an object that refuses to be pickled changes with it all the same."""
    has_counter = any(hasattr(type(value), name) for name in ("digest", "total_changes", "line_num"))
    return has_counter or type(value).__module__ == "zlib"


def _progress_of(value: Any) -> bytes:
    """Return bytes that change when an unpicklable object changes, such as a hash, database or compressor."""
    if isinstance(value, sqlite3.Connection) and files.path_of(value):
        return b""  # the changes are in its file
    if hasattr(value, "digest"):
        return bytes(value.digest())
    if type(value).__module__ == "zlib":
        return bytes(value.copy().flush())
    return repr([getattr(value, name, None) for name in ("total_changes", "line_num", "attrs")]).encode()


class _Caller(Kind):
    """A wrapper that calls functions of the program, such as an `np.vectorize`.

    Its parts are these functions. Its content is its attributes that are numbers or strings, since the program may set
    some.
    """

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
        assign: Any = type.__setattr__ if isinstance(value, type) else setattr  # bypasses any metaclass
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
    """A tuple that also has attributes, such as an instance of a subclass of a named tuple."""

    def parts(self, value: Any) -> Parts:
        yield from _items(tuple.__iter__(value))
        yield from super().parts(value)


class _Reduced(Kind):
    """An object that restores its state by ``__setstate__``."""

    def content(self, value: Any) -> Any:
        return reduce_without_draws(value, 4)[2]

    def fill(self, value: Any, content: Any) -> None:
        # Call `__setstate__` only if the state has changed. A library's method may restore the object incompletely, or
        # may refuse to assign to a constant object.
        if not is_same(self.content(value), content, _COMPARED_LEVELS):
            value.__setstate__(content)


_COMPARED_LEVELS = 8
"""The number of levels of nested containers that `_Reduced.fill` compares."""


class _Scratch(Kind):
    """An object whose content does not matter to the result."""

    is_fixed = is_given = True


AS_IT_IS, MEMORY, CALLER, SCRATCH = Kind(), _Memory(), _Caller(), _Scratch()
LOCK, OPAQUE, METHOD, NAMES, DECIMALS = Kind(), _Opaque(), _Method(), _Names(), _Decimals()
SEQUENCE, SET, DICT, TUPLE = _Sequence(), _Set(), _Dict(), _Tuple()
HANDLERS = _Sequence(is_made_again=True)
"""The kind of a logger's lists of handlers and filters.

They are not saved, because a restarted function adds them again (`taskgraph.loops.run.sandbox.kept_files.LogHandlers`).
"""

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
"""The adapter for objects that the setup code recreates and that are not saved, such as a communicator."""
OBJECT, REDUCED, RECORD = _Object(), _Reduced(), _Record()


def kind_of(value: object) -> Kind | None:
    """Return the kind that restores an object in place, or None if it is pickled with the object that refers to it."""
    if id(value) in SCRATCH_OBJECTS:
        return SCRATCH
    known = kind_of_type(type(value))
    if known is METHOD:
        # A restore replaces a pickled owner by a copy. The method must then be pickled too, to be bound to the copy.
        owner = getattr(value, "__self__", None)
        return METHOD if isinstance(owner, _WITH_LASTING_METHODS) or kind_of(owner) is not None else None
    if known is not _DEPENDS:
        return None if known is _REPLACED else known
    if _is_copied_by_program(type(value)) and not any(map(is_refused_by_pickle, attributes_of(value).values())):
        return OBJECT
    if files.is_file(type(value)) and files.is_for_reading(value):
        return files.FILE_TO_READ
    if files.is_file(type(value)) and can_be_reopened(value):
        return FILE_TO_WRITE
    if id(value) in files.STANDARD_IDS or (files.is_file(type(value)) and files.is_closed_file(value)):
        return AS_IT_IS
    # A CSV reader can be restored in place only if its source can. Otherwise the position would be lost.
    if isinstance(value, files.CSV_READER):
        return files.READER if all(kind_of(source) is not None for _, source in files.READER.parts(value)) else None
    steps = getattr(type(value), "__next__", None)
    if steps is not None and not isinstance(steps, types.FunctionType):
        return None  # `__setstate__` may not restore the position of an iterator
    if is_filled_once(type(value)):
        return None
    if _needs_setstate(value):
        copy = reduce_without_draws(value, 4)
        state = copy[2] if isinstance(copy, tuple) and len(copy) > 2 else None
        # An empty state counts as none: the state of an exception becomes {} as soon as its `__dict__` is accessed.
        return None if state is None or state == {} else REDUCED
    if consists_of_lists(value):
        return OBJECT
    if adapter_of(type(value)).by_attributes and not is_at_module_level(type(value)):
        # The class is generated at run time, so the object's own pickle would create an instance of another class.
        return OBJECT
    if isinstance(type(value).__reduce__, types.FunctionType) and not any(reduce_without_draws(value, 4)[2:]):
        return None  # it is rebuilt from constructor arguments, and has no other state
    return OBJECT if attributes_of(value) or hasattr(value, "__dict__") else None


def _is_filled_once(cls: type) -> bool:
    """Return whether the `__setstate__` of a compiled class is safe to call only on a new object.

    With pybind11, nanobind and Boost, this method constructs the object. In other compiled libraries, it may add to the
    old content instead of replacing it, so it is trusted only for the packages in `Libraries.in_place`.
    """
    method = inspect.getattr_static(cls, "__setstate__", None)
    if not isinstance(method, types.MethodDescriptorType):
        return type(method).__name__ in ("instancemethod", "nb_method") or type(method).__module__ == "Boost.Python"
    package = method.__objclass__.__module__.partition(".")[0]
    return package not in libraries.in_place


is_filled_once = PerType(_is_filled_once)


_WITH_LASTING_METHODS = *ATOMS, io.IOBase, type(datetime.datetime_CAPI)
"""Types whose bound methods stay valid after a restore.

The last one is the type of capsules: the functions of a C++ extension are bound to a capsule.
"""

_DEPENDS, _REPLACED = Kind(), Kind()
"""Special results of `_kind_of_type`: the kind depends on the object, or a restore replaces the object by a copy."""


def _kind_of_type(cls: type) -> Kind:
    """Return the kind of all objects of a type, or one of the special values `_DEPENDS` and `_REPLACED`."""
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
        return AS_IT_IS  # a program only compares such an object by identity, or calls it
    own = any(hasattr(cls, name) for name in ("__setstate__", "__next__"))
    is_ordinary = not own and getattr(cls, "__reduce__") is getattr(object, "__reduce__")  # noqa: B009
    return OBJECT if is_ordinary and (cls.__dictoffset__ or slots_of(cls)) else _DEPENDS


kind_of_type = PerType(_kind_of_type)


def change_of(value: object, kind: Kind | None) -> Change:
    """Return how `References` can recognize an object of a kind, if that has no weak references."""
    if kind in (None, SEQUENCE, DICT, OBJECT) or type(value) is types.CellType:
        return Change.WATCHED
    return Change.NEVER if kind in (TUPLE, AS_IT_IS) or isinstance(kind, _DictView) else Change.UNKNOWN


def is_data(value: object) -> bool:
    """Return whether a value is an array, a tensor or a table."""
    return isinstance(value, np.ndarray) or adapter_of(type(value)).digest is not None


def size_of_data(value: object) -> int:
    """Return the number of bytes of an array, a tensor or a table. Anything else counts as 0."""
    size = adapter_of(type(value)).size
    return value.nbytes if isinstance(value, np.ndarray) else 0 if size is None else size(value)


@PerType
def _is_copied_by_program(cls: type) -> bool:
    """Return whether the program defines its own pickling for a class. Such a pickle may omit some attributes."""
    return builtin_type(cls) is object and adapter_of(cls).digest is None and defines(cls, _COPYING)


_COPYING = "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__"


def consists_of_lists(value: object) -> bool:
    """Return whether an object is a library's container that is built from lists, such as a `SortedList`.

    Such a container is restored by its attributes. Its own pickle would rebuild it from its items, and so would compare
    items whose attributes have not been restored yet.
    """
    cls: Any = type(value)
    is_container = cls.__hash__ is None and isinstance(cls.__reduce__, types.FunctionType)
    if not is_container or builtin_type(cls) is not object:
        return False
    return all(isinstance(one, _OF_CONTAINERS) or consists_of_lists(one) for one in attributes_of(value).values())


_OF_CONTAINERS = *ATOMS, list, set, types.FunctionType, types.MethodType, types.BuiltinFunctionType


def is_refused_by_pickle(value: Any) -> bool:
    """Return whether an object can neither be restored in place nor be copied, such as an open file."""
    is_proxy = type(value) in weakref.ProxyTypes  # `isinstance` would see the type of the proxy's target
    if (
        is_proxy
        or issubclass(type(value), ATOMS)
        or _is_copied_by_program(type(value))
        or adapter_of(type(value)).is_given
    ):
        return False
    return not can_be_pickled(value, lambda one: kind_of(one) or reduced(one))


def can_be_pickled(value: object, dump: Callable[[Any], object] = plain_pickle) -> bool:
    """Return whether ``dump(value)`` succeeds. A class may refuse to be pickled with any type of exception."""
    try:
        with warnings.catch_warnings(action="ignore"):
            dump(value)
    except Exception:
        return False
    return True


def _needs_setstate(value: object) -> bool:
    """Return whether an object must be restored by `__setstate__`, instead of by assigning its attributes."""
    has = hasattr(type(value), "__setstate__") and hasattr(value, "__reduce_ex__")
    return has and not adapter_of(type(value)).by_attributes


def _builtin(value: object, types_: tuple[Any, ...]) -> Any:
    """Return the one of `types_` that a container derives from.

    Callers use the methods of that type, because a subclass may change their meaning: `Counter.update` adds to the
    values.
    """
    return type(value) if type(value) in types_ else next(one for one in types_ if isinstance(value, one))


def _items(values: Iterable[object]) -> Parts:
    return zip(map("[{}]".format, itertools.count()), values, strict=False)
