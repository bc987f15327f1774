"""Decide whether the bytes of an array keep their meaning in a buffer with a different dtype.

MPI programs may send with one type and receive with another, for example complex numbers as pairs of floats. That must
work, whereas receiving integers as floats is a mistake that should be reported. To distinguish the two cases, each
dtype is broken down into the integers and floats that make up one item.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from math import prod
from typing import Any

import numpy as np

from taskgraph.data_classes import NamedTuple


class _Number(NamedTuple):
    """One scalar in an array item: its byte offset, its kind (``"i"`` integer, ``"f"`` float), and its byte size."""

    offset: int
    kind: str
    size: int


def native(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the same type in the byte order of this machine."""
    return dtype.newbyteorder("=")


def is_same_but_for_order(one: np.dtype[Any], other: np.dtype[Any]) -> bool:
    """Return whether two types differ at most in their byte order."""
    return one == other or native(one) == native(other)


def is_raw(dtype: np.dtype[Any]) -> bool:
    """Return whether `dtype` represents uninterpreted bytes, as ``MPI.BYTE`` does."""
    return dtype.names is None and (dtype.kind in "SV" or (dtype.kind in "iu" and dtype.itemsize == 1))


@lru_cache(256)
def have_same_numbers(one: np.dtype[Any], other: np.dtype[Any]) -> bool:
    """Return whether arrays of the two dtypes have the same kinds of scalars at the same offsets, ignoring byte order.

    For example, a complex number is two floats, and a date is an integer. MPI lets programs mix such types.
    """
    return _pattern(one) == _pattern(other)


def _pattern(dtype: np.dtype[Any]) -> tuple[list[_Number], int]:
    """Return the sequence of scalars that repeats throughout an array of `dtype`, and its period in bytes.

    If an item consists of scalars of a single type without padding, the sequence is just one scalar.
    """
    numbers = sorted(_numbers(dtype, 0))
    is_uniform = len({(one.kind, one.size) for one in numbers}) == 1
    if is_uniform and sum(one.size for one in numbers) == dtype.itemsize:
        return numbers[:1], numbers[0].size
    return numbers, dtype.itemsize


def _numbers(dtype: np.dtype[Any], offset: int) -> Iterator[_Number]:
    """Yield the scalars in an item of `dtype` that begins at the byte `offset`."""
    if dtype.fields is not None:
        for name in dtype.names or ():
            yield from _numbers(dtype.fields[name][0], offset + dtype.fields[name][1])
    elif dtype.subdtype is not None:
        base, shape = dtype.subdtype
        for at in range(prod(shape)):
            yield from _numbers(base, offset + at * base.itemsize)
    else:
        size = {"c": dtype.itemsize // 2, "U": 4, "S": 1, "V": 1}.get(dtype.kind, dtype.itemsize)
        kind = "f" if dtype.kind in "fc" else "i"
        yield from (_Number(offset + at, kind, size) for at in range(0, dtype.itemsize, size))
