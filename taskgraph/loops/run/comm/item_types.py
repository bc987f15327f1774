"""Tell whether the bytes of an array mean the same in a buffer of another type."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple

import numpy as np


class _Number(NamedTuple):
    """A number within an item: where it lies, ``"i"`` or ``"f"`` for an integer or a float, and its bytes."""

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
    """Return whether a type stands for bytes without a meaning, as ``MPI.BYTE`` does."""
    return dtype.names is None and (dtype.kind in "SV" or (dtype.kind in "iu" and dtype.itemsize == 1))


@lru_cache(256)
def have_same_numbers(one: np.dtype[Any], other: np.dtype[Any]) -> bool:
    """Return whether arrays of two types have the same kinds of numbers at the same places, in any byte order.

    For example, a complex number is two floats, and a date is an integer. MPI lets programs mix these.
    """
    return _pattern(one) == _pattern(other)


def _pattern(dtype: np.dtype[Any]) -> tuple[list[_Number], int]:
    """Return the numbers that repeat in an array, and after how many bytes they do."""
    numbers = sorted(_numbers(dtype, 0))
    is_uniform = len({(one.kind, one.size) for one in numbers}) == 1
    if is_uniform and sum(one.size for one in numbers) == dtype.itemsize:
        return numbers[:1], numbers[0].size
    return numbers, dtype.itemsize


def _numbers(dtype: np.dtype[Any], offset: int) -> Iterator[_Number]:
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
