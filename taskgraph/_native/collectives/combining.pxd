"""Combine the values of a reduction."""

from numpy cimport ndarray

from taskgraph._native.channels.channel cimport EpochRunner

cdef enum Operation:
    SUM
    MAXIMUM
    MINIMUM

cdef bint is_number(object value)
cdef bint is_mapping(object value)
cdef bint is_sequence(object value)
cdef object like(object container, list leaves)
cdef object kept(object value, EpochRunner runner, bint copy)
cpdef object read_only(object value, object codec)
cdef object with_candidates(object value)

cdef class Combiner:
    cdef readonly object ufunc
    cdef Operation operation
    cdef object codec
    cdef bint has_added_booleans    # a sum has given booleans, which is a logical or
    cdef object disputed            # a `Candidate` whose two results differ; None: there was none
    cdef object combined(self, object left, object right, bint owns_left, bint owns_right)
    cdef object combined_subclasses(self, object left, object right)
    cdef object combined_arrays(self, ndarray left, ndarray right, bint owns_left, bint owns_right)
    cdef object combined_candidates(self, object left, object right)
    cdef object without_candidates(self, object value)
