"""The operations of reductions, for objects and for arrays."""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.buffers import check_buffers
from taskgraph.loops.run.comm.constants import loaded
from taskgraph.loops.run.comm.item_types import native

Combine = Callable[[Any, Any], Any]


def _located(better: Callable[[Any, Any], Any]) -> Combine:
    """Return an operation for pairs of value and place, as in ``MPI.DOUBLE_INT``. Equal values keep the lower place."""

    def combine(a: Any, b: Any) -> Any:
        value, place = a.dtype.names
        takes_b = better(b[value], a[value]) | ((b[value] == a[value]) & (b[place] < a[place]))
        return np.where(takes_b, b, a)

    return combine


_ELEMENTWISE: dict[str, Combine] = {
    "SUM": np.add,
    "PROD": np.multiply,
    "MAX": np.maximum,
    "MIN": np.minimum,
    "LAND": np.logical_and,
    "LOR": np.logical_or,
    "LXOR": np.logical_xor,
    "BAND": np.bitwise_and,
    "BOR": np.bitwise_or,
    "BXOR": np.bitwise_xor,
    "MAXLOC": _located(np.greater),
    "MINLOC": _located(np.less),
    "REPLACE": lambda a, b: b,
    "NO_OP": lambda a, b: a,
}

_OPERATORS: dict[str, Combine] = {
    "SUM": operator.add,
    "PROD": operator.mul,
    "BAND": operator.and_,
    "BOR": operator.or_,
    "BXOR": operator.xor,
}
"""What mpi4py does with objects for some of these."""

_SAME_AS = {"add": "SUM", "max": "MAX", "maximum": "MAX", "min": "MIN", "minimum": "MIN"}
"""Functions of Python and NumPy, and the operations that they stand for."""

_OWN = "an operation"
"""The name of each operation that a program has made by ``MPI.Op.Create``."""


def for_objects(op: Any) -> Combine:
    """Return the operation of a lower-case method. The default is ``+``, which joins lists."""
    if op is None:
        return operator.add
    is_of_mpi = isinstance(op, getattr(loaded(), "Op", ()))
    return _OPERATORS.get(name_of(op), op) if is_of_mpi else op  # an MPI.Op can be called


def may_change(op: Any) -> bool:
    """Return whether an operation may change the objects that it combines, such as one that calls ``a.update(b)``."""
    mpi = loaded()
    if mpi is not None and isinstance(op, mpi.Op):
        return name_of(op) == _OWN
    return not (op is None or isinstance(op, np.ufunc) or op in (max, min, operator.add))


def for_buffers(op: Any) -> Combine:
    """Return the operation of an upper-case method, which works element by element."""
    if op is None:
        return np.add
    mpi = loaded()
    if mpi is not None and isinstance(op, mpi.Op):
        for name, combine in _ELEMENTWISE.items():
            if op == getattr(mpi, name):
                return combine
        return _in_place(op, mpi)
    return op if isinstance(op, np.ufunc) else lambda a, b: op(a.copy(), b.copy())


def checked(combine: Combine) -> Combine:
    """Return an operation for buffers that refuses different ones."""

    def check_and_combine(a: Any, b: Any) -> Any:
        check_buffers(np.asarray(a), np.asarray(b))
        return combine(a, b)

    return check_and_combine


def _in_place(op: Any, mpi: Any) -> Combine:
    """Return an operation that the program has made by ``MPI.Op.Create``. Its function writes into the second buffer.

    MPI could call the function too. But then an error in it would end the process, as if this were a failure.
    """
    made = op.__reduce__()
    if isinstance(made, str):
        raise UsageError(f"op=MPI.{made} is not a valid operation: an operation can be used until Free is called")
    _, (function, _) = made

    def combine(a: NDArray[Any], b: NDArray[Any]) -> NDArray[Any]:
        dtype = native(a.dtype)
        found = b.astype(dtype)
        function(mpi.buffer(a.astype(dtype, copy=False)), mpi.buffer(found), _datatype(dtype))
        return found.astype(b.dtype, copy=False)

    return combine


@cache
def _datatype(dtype: np.dtype[Any]) -> Any:
    """Return the datatype of MPI for the items of an array."""
    from mpi4py.util.dtlib import from_numpy_dtype

    return from_numpy_dtype(dtype).Commit() if dtype.names else loaded().Datatype.fromcode(dtype.char)


def name_of(op: Any) -> str:
    """Return a name of an operation that is the same in all tasks."""
    mpi = loaded()
    if op is None:
        return "SUM"
    if mpi is not None and isinstance(op, mpi.Op):
        return next((name for name in _ELEMENTWISE if op == getattr(mpi, name)), _OWN)
    name = getattr(op, "__name__", type(op).__name__)
    return _SAME_AS.get(name, name)
