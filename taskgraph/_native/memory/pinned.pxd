"""Buffers that are pinned while they are used without the GIL."""

from libc.stdint cimport uint64_t

cdef struct Buffer:
    char* origin
    uint64_t nbytes

cdef class PinnedBuffers:
    cdef Buffer* buffers            # one for each object
    cdef Py_ssize_t count
    cdef Py_buffer* views
    cdef Py_ssize_t num_views
    cdef list things
    cdef int pin(self, Py_ssize_t i, object thing, bint writable) except -1
    cdef bint is_still(self) noexcept
