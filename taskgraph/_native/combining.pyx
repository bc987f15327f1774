"""Combine the values of a reduction: arrays and numbers, and lists, tuples and dicts of them, leaf by leaf.

Rule: a result does not depend on which operand may be overwritten, since that depends on where the tasks run. This
includes its memory order, on which the rounding of a later product may depend.
"""

cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.channel cimport EpochRunner, own_copy
from taskgraph._native.message cimport empty_like, is_plain

from collections import OrderedDict

import numpy as np

cnp.import_array()

cdef object add = np.add, generic = np.generic


class Mismatch(ValueError):
    """Two values cannot be combined. The arguments describe each of them."""


def ufunc_of(str op):
    """Return the function of NumPy for the name of an operation, or None if it is not built in."""
    return {"sum": np.add, "max": np.maximum, "min": np.minimum}.get(op)


cdef bint is_dense(object value):
    """Return True for a plain array whose elements lie one after the other."""
    return (type(value) is ndarray and is_plain(<ndarray>value)
            and (cnp.PyArray_IS_C_CONTIGUOUS(<ndarray>value) or cnp.PyArray_IS_F_CONTIGUOUS(<ndarray>value)))


cdef inline bint is_mapping(object value):
    return type(value) is dict or type(value) is OrderedDict


cdef inline bint is_sequence(object value):
    return type(value) is list or type(value) is tuple or (isinstance(value, tuple) and hasattr(value, "_fields"))


cdef object like(object container, list leaves):
    """Return a container of the same type, and with the same keys, that has other items."""
    if type(container) is list:
        return leaves
    if is_mapping(container):
        return type(container)(zip(container, leaves))
    return tuple(leaves) if type(container) is tuple else type(container)(*leaves)


cdef object kept(object value, EpochRunner runner, bint copy):
    """Return a value that stays as it is until the epoch ends: a copy, or views of arrays that are read-only."""
    if is_sequence(value):
        return like(value, [kept(leaf, runner, copy) for leaf in value])
    if is_mapping(value):
        return like(value, [kept(leaf, runner, copy) for leaf in value.values()])
    if copy or not is_dense(value):
        return own_copy(value, runner.codec)
    runner.lend(value)
    return value.view()     # of its own: pickle would make one array of two leaves, which a sum then changes twice


cdef object read_only(object value):
    """Return the same value, with read-only views in place of its arrays."""
    if type(value) is ndarray:
        value = value.view()
        cnp.PyArray_CLEARFLAGS(<ndarray>value, cnp.NPY_ARRAY_WRITEABLE)
    elif is_sequence(value):
        return like(value, [read_only(leaf) for leaf in value])
    elif is_mapping(value):
        return like(value, [read_only(leaf) for leaf in value.values()])
    return value


cdef object combined(object ufunc, object left, object right, bint owns_left, bint owns_right):
    """Return the combination of two values. It may be in the memory of one that the caller owns.

    Raises
    ------
    Mismatch
    """
    if type(left) is ndarray and type(right) is ndarray:
        return combined_arrays(ufunc, <ndarray>left, <ndarray>right, owns_left, owns_right)
    if is_sequence(left) or is_sequence(right):
        if not (is_sequence(left) and is_sequence(right) and len(left) == len(right)):
            raise Mismatch(described(left), described(right))
        return like(left, [combined(ufunc, a, b, owns_left, owns_right) for a, b in zip(left, right)])
    if is_mapping(left) or is_mapping(right):
        if not (is_mapping(left) and is_mapping(right) and left.keys() == right.keys()):
            raise Mismatch(described(left), described(right))
        return like(left, [combined(ufunc, leaf, right[key], owns_left, owns_right) for key, leaf in left.items()])
    return combined_leaves(ufunc, left, right)


cdef object combined_arrays(object ufunc, ndarray left, ndarray right, bint owns_left, bint owns_right):
    if not cnp.PyArray_SAMESHAPE(left, right):
        raise Mismatch(described(left), described(right))
    if not (cnp.PyArray_ISNUMBER(left) and cnp.PyArray_EquivArrTypes(left, right) and is_dense(left)):
        return np.asarray(ufunc(left, right, order="C"))
    if owns_left:
        return ufunc(left, right, out=left)
    if owns_right and cnp.PyArray_IS_C_CONTIGUOUS(left) == cnp.PyArray_IS_C_CONTIGUOUS(right):
        return ufunc(left, right, out=right)
    return ufunc(left, right, out=empty_like(left))


cdef object combined_leaves(object ufunc, object left, object right):
    """Combine numbers, or objects of a library. Tensors and sparse matrices have `maximum` and `minimum`."""
    left_shape, right_shape = getattr(left, "shape", ()), getattr(right, "shape", ())
    if left_shape and right_shape and left_shape != right_shape:
        raise Mismatch(described(left), described(right))
    if ufunc is add:
        return left + right
    if hasattr(left, ufunc.__name__):
        return getattr(left, ufunc.__name__)(right)
    if isinstance(left, (ndarray, generic)) or isinstance(right, (ndarray, generic)):
        return ufunc(left, right)
    if left != left or right != right:      # NaN wins, as in an array
        return left if left != left else right
    return max(left, right) if ufunc is np.maximum else min(left, right)


cdef str described(object value):
    name = type(value).__name__
    if is_mapping(value):
        return f"a {name} with the keys {', '.join(map(repr, list(value)[:8]))}{', ...' * (len(value) > 8)}"
    if is_sequence(value):
        return f"a {name} of {len(value)} items"
    if hasattr(value, "shape"):
        return f"{'an array' if type(value) is ndarray else 'a ' + name} of the shape {tuple(value.shape)}"
    return "None" if value is None else f"a value of the type {name}"
