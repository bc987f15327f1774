"""Walk over a value and compute its digest, so that equal values can be recognized.

Equal objects may pickle to different bytes: dicts keep the order of insertion, sets have no order, and strings and
objects may or may not be shared. The walk depends on values alone. Dicts and sets are sorted, a shared object is
visited as often as it occurs, a NumPy scalar counts as the Python number that it equals, and arrays are compared bit
for bit.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Any, NoReturn, TypeGuard

import numpy as np
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError


class ValueKind(str):
    """The leaf that precedes the parts of a container: its type and the number of its parts."""

    __slots__ = ()


Leaf = None | bool | int | float | complex | str | bytes | NDArray[Any]
"""A value without parts. An array among them has neither fields nor Python objects."""


class Parts(NamedTuple):
    """The parts of a value that is not a leaf, each with a label to append to the path, as ``[3]`` or ``.weight``."""

    kind: str
    parts: Iterable[tuple[str, object]]


Open = Callable[[object, str], Parts]
"""Splits a value of any other type into parts. Called with the value and its path."""


def refuse(value: object, path: str) -> NoReturn:
    """Raise UsageError, which names the value by its path. The default for values of other types."""
    raise UsageError(
        f"{path or 'the value'} is of type {type(value).__name__}: use strings, bytes, numbers, None, NumPy "
        "arrays, and lists, tuples, sets and dicts of these"
    )


def leaves(value: object, path: str = "", other: Open = refuse) -> Iterator[tuple[str, Leaf]]:
    """Yield the leaves of a value.

    Parameters
    ----------
    value
        Strings, bytes, numbers, None, NumPy arrays, and lists, tuples, sets and dicts of these, nested to any depth.
    path
        Name of the value. The path of each leaf begins with it, as in ``inputs['mesh'][3]``.
    other
        Called for a value of any other type, returns its parts.

    Yields
    ------
    tuple
        A unique path, and the leaf at this path. Arrays are not copied.

    Raises
    ------
    UsageError
        The value contains an object of another type, and `other` was not given.
    """
    yield from _walk(value, path, other, ())


def digest(value: object, path: str = "", other: Open = refuse) -> str:
    """Return 32 hexadecimal digits, the same for equal values on any machine. Arguments and errors as for `leaves`."""
    return digest_of(leaves(value, path, other))


def digest_of(some: Iterable[tuple[str, Leaf]]) -> str:
    """Return the digest of leaves and their paths."""
    hashed = blake2b(digest_size=16)
    for path, leaf in some:
        kind, content = encoded(leaf)
        lead = f"{path}\0{kind}\0".encode(errors="surrogatepass")
        hashed.update(struct.pack("<2Q", len(lead), len(content)) + lead)
        hashed.update(content)
    return hashed.hexdigest()


def encoded(leaf: Leaf) -> tuple[str, bytes | memoryview]:
    """Return the type of a leaf (for an array with the shape), and its bytes. Only equal leaves have both in common."""
    match leaf:
        case np.ndarray():
            little = np.ascontiguousarray(leaf, leaf.dtype.newbyteorder("<"))
            return f"{little.dtype.str}{leaf.shape}", little.reshape(-1).view(np.uint8).data
        case str():
            return type(leaf).__name__, leaf.encode(errors="surrogatepass")
        case bytes():
            return "bytes", leaf
        case bool() | None:
            return "constant", repr(leaf).encode()
        case int():
            return "int", hex(leaf).encode()
        case float():
            return "float", struct.pack("<d", leaf)
        case complex():
            return "complex", struct.pack("<2d", leaf.real, leaf.imag)


def _walk(value: object, path: str, other: Open, above: tuple[int, ...]) -> Iterator[tuple[str, Leaf]]:
    if isinstance(value, np.generic):
        value = _as_number(value)
    if value is None or type(value) in _PLAIN:
        yield path, value  # type: ignore[misc]  # the line above has checked the type
        return
    if isinstance(value, np.ndarray) and not (value.dtype.hasobject or value.dtype.names or is_masked(value)):
        yield path, value
        return
    if id(value) in above:  # a cycle
        yield path, ValueKind(f"what lies {len(above) - above.index(id(value))} levels up")
        return
    opened = _opened(value, other) or other(value, path)
    parts = list(opened.parts)
    yield path, ValueKind(f"{opened.kind} of {len(parts)}")
    for label, part in parts:
        yield from _walk(part, path + label, other, (*above, id(value)))


_PLAIN = frozenset({bool, int, float, complex, str, bytes})


def is_masked(value: object) -> TypeGuard[np.ma.MaskedArray[Any, Any]]:
    """Return whether a value is a masked array. `np.ma.isMA` would first import its module, which is slow."""
    return "numpy.ma" in sys.modules and isinstance(value, np.ma.MaskedArray)


def _as_number(value: np.generic) -> object:
    """Return the Python number that equals a NumPy scalar, or an array if there is no such number."""
    plain = value.item()
    return plain if type(plain) in _PLAIN and value.dtype.kind not in "mM" else np.array(value)


def _opened(value: object, other: Open) -> Parts | None:
    """Return the parts of a container of NumPy or Python, or None for any other type."""
    if is_masked(value):  # masked elements have no value
        return Parts("masked array", [(".mask", np.ma.getmaskarray(value)), (".data", value.filled())])
    if isinstance(value, np.ndarray) and value.dtype.names:  # the padding between fields has no value
        return Parts("array", [(f"[{name!r}]", value[name]) for name in value.dtype.names])
    if isinstance(value, np.ndarray):
        return Parts(f"array {value.shape}", items(value.reshape(-1).tolist()))
    if type(value) is list or type(value) is tuple:
        return Parts(type(value).__name__, items(value))
    if type(value) is set or type(value) is frozenset:
        return Parts(
            type(value).__name__, [(f"{{{label}}}", True) for label in sorted(_label(v, other) for v in value)]
        )
    if type(value) is dict:
        return Parts("dict", entries(value, other))
    return None


def items(values: Iterable[object]) -> list[tuple[str, object]]:
    """Return the parts of a sequence."""
    return [(f"[{number}]", value) for number, value in enumerate(values)]


def entries(values: Mapping[Any, object], other: Open = refuse) -> list[tuple[str, object]]:
    """Return the parts of a mapping, sorted, so that the order of its keys does not matter."""
    return sorted(((f"[{_label(key, other)}]", value) for key, value in values.items()), key=lambda entry: entry[0])


def _label(key: object, other: Open) -> str:
    """Return a label for a key of a dict or an element of a set. Equal keys have the same label."""
    if isinstance(key, np.generic):
        key = _as_number(key)
    if key is None or type(key) in _PLAIN:
        return repr(key)
    if type(key) is tuple:
        return f"({', '.join(_label(part, other) for part in key)})"
    return f"{type(key).__name__} {digest(key, '', other)}"
