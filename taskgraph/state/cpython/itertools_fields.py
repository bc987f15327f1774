"""Copy the iterators of `itertools` field by field, because they cannot be pickled since Python 3.14.

The fields of an iterator's C struct are read with `ctypes`. To rebuild the iterator, a sample of the same type is
created, and its fields are overwritten. A self-test checks the assumed layout of each type before its first use.
"""

from __future__ import annotations

import ctypes
import gc
import itertools
import operator
import sys
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

from taskgraph.state.cpython.internal import Internal

HAVE_PICKLES = sys.version_info < (3, 14)

_LAYOUTS: dict[str, tuple[str, Callable[[], Any]]] = {
    "accumulate": ("OOOO-", lambda: itertools.accumulate(range(9), operator.add, initial=1)),
    "chain": ("OO", lambda: itertools.chain("abc", "defg")),
    "combinations": ("OaOni", lambda: itertools.combinations("abcde", 2)),
    "combinations_with_replacement": ("OaOni", lambda: itertools.combinations_with_replacement("abc", 2)),
    "compress": ("OO", lambda: itertools.compress(range(9), [1, 0, 1] * 3)),
    "count": ("nOO", lambda: itertools.count(1, 2)),
    "cycle": ("OOn", lambda: itertools.cycle("abc")),
    "dropwhile": ("OOn", lambda: itertools.dropwhile(bool, [1, 0, 2, 3, 4, 5])),
    "filterfalse": ("OO", lambda: itertools.filterfalse(callable, range(9))),
    "islice": ("Onnnn", lambda: itertools.islice(range(20), 1, 15, 2)),
    "pairwise": ("OO-", lambda: itertools.pairwise(range(9))),
    "permutations": ("OaaOni", lambda: itertools.permutations("abcd", 2)),
    "product": ("OaOi", lambda: itertools.product("abc", "de")),
    "repeat": ("On", lambda: itertools.repeat("a", 7)),
    "starmap": ("OO", lambda: itertools.starmap(operator.add, [(1, 2), (3, 4), (5, 6), (7, 8)])),
    "takewhile": ("OOn", lambda: itertools.takewhile(bool, [1, 2, 3, 4, 0, 5])),
}
"""For each type, the layout of its C struct after the object header, and a function that creates a sample.

Each character describes a field of one machine word. ``O`` is a pointer to an object, or NULL. ``n`` is a
``Py_ssize_t``, ``i`` is a C ``int``, and ``a`` is a pointer to an array of ``Py_ssize_t``. ``-`` is a field that is not
copied, because the sample's value works for any iterator of the type.
"""

_WITH_OLD_STATE = "chain", "combinations", "combinations_with_replacement", "cycle", "islice", "product"
_WORD = ctypes.sizeof(ctypes.c_void_p)
_NUMBERS: dict[str, Any] = {"n": ctypes.c_ssize_t, "i": ctypes.c_int}
_resize = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(("PyMem_Realloc", ctypes.pythonapi))
_incref = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))
_type_modified = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyType_Modified", ctypes.pythonapi))
_decref = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("Py_DecRef", ctypes.pythonapi))


def reduce_iterator(iterator: Any) -> tuple[Any, ...]:
    """Return a function and arguments that recreate `iterator` at its current position, as ``__reduce__`` would.

    Raises
    ------
    TypeError
        Iterators of this type cannot be copied.
    """
    name = "count" if isinstance(iterator, itertools.count) else type(iterator).__name__
    if name not in _LAYOUTS:
        raise TypeError(f"cannot pickle 'itertools.{name}' object")
    if failure := _copying(name).failure:
        raise TypeError(failure)
    if name == "count":
        _, (small, *_), large, step = _fields(name, iterator)
        return type(iterator), (small if large is None else large, step)
    return iterator_of, _fields(name, iterator)


def iterator_of(name: str, numbers: tuple[Any, ...], *objects: Any) -> Any:
    """Return a new iterator with the fields that `reduce_iterator` has found."""
    _copying(name).require()
    return _rebuild(name, numbers, *objects)


@cache
def accept_old_pickles(name: str) -> None:
    """Give a type the ``__setstate__`` that Python 3.14 has removed, if its state can be translated to its fields.

    Pickle looks for that method on the iterator itself. The type refuses assignments, so its dictionary is changed.
    """
    if not HAVE_PICKLES and name in _WITH_OLD_STATE:
        cls = getattr(itertools, name)
        gc.get_referents(vars(cls))[0]["__setstate__"] = _set_old_state
        _type_modified(cls)


def _set_old_state(iterator: Any, state: Any) -> None:
    """Do what ``__setstate__`` did before Python 3.14, to an iterator that has just been created."""
    name = type(iterator).__name__
    _copying(name).require()
    _, (*numbers, _), first, *_ = _fields(name, iterator)
    objects = [first]
    if name == "islice":
        numbers[-1] = state
    elif name == "chain":
        objects = [*state, None][:2]
    elif name == "cycle":
        saved, is_repeating = state  # if it is, `first` iterates over the rest of `saved`
        numbers = [-operator.length_hint(first) % len(saved)] if is_repeating else numbers
        objects = [None if is_repeating else first, saved]
    else:
        pools = first if name == "product" else [first] * len(state)
        numbers[-1], objects = state, [first, tuple(pool[at] for pool, at in zip(pools, state, strict=True))]
    _overwrite(name, iterator, [*numbers, [one is None for one in objects]], objects)


@cache
def _copying(name: str) -> Internal:
    return Internal(f"copy an itertools.{name}", "use a generator", partial(_test_layout, name))


def _test_layout(name: str) -> bool:
    """Test the layout of the type `name`: a sample that is copied repeatedly must yield the same items as usual."""
    layout, make = _LAYOUTS[name]
    sample = make()
    if type(sample).__basicsize__ != object.__basicsize__ + len(layout) * _WORD:
        return False
    expected = list(itertools.islice(make(), 9))
    found = [next(sample)]
    for _ in range(2):
        sample = _rebuild(*_fields(name, sample))
        found.append(next(sample))
    return [*found, *itertools.islice(_rebuild(*_fields(name, sample)), 6)] == expected


def _places(name: str, iterator: object) -> list[tuple[str, int]]:
    """Return the layout character and the address of each field of `iterator` that is copied."""
    first = id(iterator) + object.__basicsize__
    return [(kind, first + at * _WORD) for at, kind in enumerate(_LAYOUTS[name][0]) if kind != "-"]


def _fields(name: str, iterator: object) -> tuple[Any, ...]:
    """Return `name`, a tuple of the numeric fields and arrays, and then each object that `iterator` points to.

    The last item of the tuple has a flag for each object, which is True if the pointer is NULL.
    """
    places = _places(name, iterator)
    # Addresses are looked up among the iterator's referents, so a wrong layout raises KeyError instead of crashing.
    known = {None: None} | {id(one): one for one in gc.get_referents(iterator)}
    addresses = [ctypes.c_void_p.from_address(place).value for kind, place in places if kind == "O"]
    objects = [known[address] for address in addresses]
    numbers: list[Any] = [_NUMBERS[kind].from_address(place).value for kind, place in places if kind in _NUMBERS]
    arrays = [ctypes.POINTER(ctypes.c_ssize_t).from_address(place) for kind, place in places if kind == "a"]
    # The arrays hold indices. A product has one for each of its input sequences. The other types choose numbers[0]
    # elements from one sequence, and have an array of that length. Permutations also have one index for each element.
    if arrays:
        lengths = {"product": [len(objects[0] or ())], "permutations": [len(objects[0] or ()), numbers[0]]}
        numbers += [tuple(one[:n]) for one, n in zip(arrays, lengths.get(name, numbers[:1]), strict=True)]
    return name, (*numbers, tuple(address is None for address in addresses)), *_unshared(name, objects)


def _rebuild(name: str, numbers: tuple[Any, ...], *objects: Any) -> Any:
    """Create a sample iterator of the type `name`, and overwrite its fields with a result of `_fields`."""
    return _overwrite(name, _LAYOUTS[name][1](), numbers, _unshared(name, list(objects)))


def _overwrite(name: str, made: Any, numbers: Sequence[Any], objects: Sequence[Any]) -> Any:
    places = _places(name, made)
    *plain, missing = numbers
    fields = [one for one in places if one[0] in _NUMBERS] + [one for one in places if one[0] == "a"]
    for (kind, place), value in zip(fields, plain, strict=True):
        if kind == "a":
            pointer = ctypes.c_void_p.from_address(place)
            address = _resize(pointer.value, len(value) * _WORD)
            (ctypes.c_ssize_t * len(value)).from_address(address)[:] = value
            pointer.value = address
        else:
            _NUMBERS[kind].from_address(place).value = value
    pointers = [ctypes.c_void_p.from_address(place) for kind, place in places if kind == "O"]
    for pointer, value, is_missing in zip(pointers, objects, missing, strict=True):
        if not is_missing:
            _incref(ctypes.py_object(value))
        old, pointer.value = pointer.value, None if is_missing else id(value)
        _decref(old)
    return made


def _unshared(name: str, objects: list[Any]) -> list[Any]:
    """Return `objects`. For a `cycle`, copy its list of saved elements, so that two iterators do not append to it."""
    return [objects[0], list(objects[1])] if name == "cycle" else objects
