"""Combine the values of a reduction."""

from taskgraph._native.channel cimport EpochRunner

cdef bint is_dense(object value)
cdef object kept(object value, EpochRunner runner, bint copy)
cdef object read_only(object value)
cdef object combined(object ufunc, object left, object right, bint owns_left, bint owns_right)
