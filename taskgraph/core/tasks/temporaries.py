"""Recognize an array that only a call refers to, as in ``protect("u", np.ones(n))``. It needs no copy."""

from __future__ import annotations

import sys
import weakref
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds


def is_temporary(argument: object) -> bool:
    """Return True if the caller's own argument is a large array that nothing else refers to.

    The caller must not have assigned it to another variable.
    """
    if (
        _references(argument) > _OF_TEMPORARY
        or type(argument) is not np.ndarray
        or argument.nbytes < thresholds.TEMPORARY_BYTES
    ):
        return False
    # From Python 3.14 on, passing a local variable need not increase its reference count.
    # https://github.com/python/cpython/issues/133164
    # A generator expression would put `argument` into a cell, which counts as one more reference.
    if sys.version_info >= (3, 14) and id(argument) in map(id, sys._getframe(2).f_locals.values()):
        return False
    return not weakref.getweakrefcount(argument)


def owner_of(temporary: NDArray[Any]) -> NDArray[Any] | None:
    """Return an array like a temporary one that owns its memory, or None if that would take a copy."""
    flags = temporary.flags
    if not (flags.writeable and flags.aligned and flags.forc):
        return None
    if flags.owndata:
        return temporary

    # The result of `reshape` is a view of the array that it was called on.
    if not flags.c_contiguous or _references_of_base(temporary) > _OF_BASE:
        return None
    base = temporary.base
    if type(base) is not np.ndarray or weakref.getweakrefcount(base):
        return None
    is_alike = base.dtype == temporary.dtype and base.size == temporary.size
    if not (is_alike and base.flags.owndata and base.flags.c_contiguous and base.flags.writeable):
        return None
    base.resize(temporary.shape, refcheck=False)  # the size stays, so the memory does not move
    return base


def _references(argument: object) -> int:
    return sys.getrefcount(argument)


def _references_of_base(view: NDArray[Any]) -> int:
    return sys.getrefcount(view.base)


def _like_caller(argument: object) -> int:
    return _like_is_temporary(argument)


def _like_is_temporary(argument: object) -> int:
    return _references(argument)


# How many references a call adds depends on the version of Python, so we try it.
_OF_TEMPORARY = _like_caller(np.empty(1))
_OF_BASE = _references_of_base(np.empty(1).view())
