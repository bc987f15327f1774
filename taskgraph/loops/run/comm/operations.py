"""Convert the `op` argument of a reduction to a function that combines two values.

taskgraph reduces values itself instead of calling MPI, so it needs a Python function for each operation. `op` may be
None (a sum), a predefined operation such as ``MPI.MAX``, an operation from ``MPI.Op.Create``, or any callable. As in
mpi4py, lower-case methods apply it to whole objects, and upper-case methods to each element of a buffer.
"""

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


def _extremum_with_index(better: Callable[[Any, Any], Any]) -> Combine:
    """Return MAXLOC or MINLOC for arrays of (value, index) pairs, such as ``MPI.DOUBLE_INT``.

    The pair whose value is `better` wins. If the values are equal, the pair with the lower index wins.
    """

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
    "MAXLOC": _extremum_with_index(np.greater),
    "MINLOC": _extremum_with_index(np.less),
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
"""The Python operators that mpi4py applies to objects for these operations. For the rest, we call the ``MPI.Op``."""

_SAME_AS = {"add": "SUM", "max": "MAX", "maximum": "MAX", "min": "MIN", "minimum": "MIN"}
"""Maps the names of Python and NumPy functions to the equivalent MPI operations."""

_USER_DEFINED = "an operation"
"""The name that `name_of` returns for every user-defined operation from ``MPI.Op.Create``."""


def for_objects(op: Any) -> Combine:
    """Return the function with which a lower-case method combines two objects. The default is ``+``.

    Note that ``+`` concatenates lists, instead of adding their elements.
    """
    if op is None:
        return operator.add
    is_of_mpi = isinstance(op, getattr(loaded(), "Op", ()))
    return _OPERATORS.get(name_of(op), op) if is_of_mpi else op  # an `MPI.Op` is itself callable


def may_change(op: Any) -> bool:
    """Return whether `op` might modify its operands, as a function that calls ``a.update(b)`` does."""
    mpi = loaded()
    if mpi is not None and isinstance(op, mpi.Op):
        return name_of(op) == _USER_DEFINED
    return not (op is None or isinstance(op, np.ufunc) or op in (max, min, operator.add))


def for_buffers(op: Any) -> Combine:
    """Return the function with which an upper-case method combines two arrays, element by element."""
    if op is None:
        return np.add
    mpi = loaded()
    if mpi is not None and isinstance(op, mpi.Op):
        for name, combine in _ELEMENTWISE.items():
            if op == getattr(mpi, name):
                return combine
        return _from_user_op(op, mpi)
    return op if isinstance(op, np.ufunc) else lambda a, b: op(a.copy(), b.copy())


def checked(combine: Combine) -> Combine:
    """Wrap `combine` so that it raises `UsageError` if its two arrays differ in size or type."""

    def check_and_combine(a: Any, b: Any) -> Any:
        check_buffers(np.asarray(a), np.asarray(b))
        return combine(a, b)

    return check_and_combine


def _from_user_op(op: Any, mpi: Any) -> Combine:
    """Return a combining function for an operation from ``MPI.Op.Create``.

    The user's function writes its result into its second buffer, so it is given a copy of that operand. We extract the
    function from `op` and call it directly. If MPI called it, an exception would abort the process, which would look
    like a process failure.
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
    """Return the MPI datatype that corresponds to `dtype`."""
    from mpi4py.util.dtlib import from_numpy_dtype

    return from_numpy_dtype(dtype).Commit() if dtype.names else loaded().Datatype.fromcode(dtype.char)


def name_of(op: Any) -> str:
    """Return a name for `op` that is the same in all tasks, so that their calls can be compared."""
    mpi = loaded()
    if op is None:
        return "SUM"
    if mpi is not None and isinstance(op, mpi.Op):
        return next((name for name in _ELEMENTWISE if op == getattr(mpi, name)), _USER_DEFINED)
    name = getattr(op, "__name__", type(op).__name__)
    return _SAME_AS.get(name, name)
