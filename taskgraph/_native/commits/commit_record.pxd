"""The record of the commits that one rank knows of."""

from libc.stdint cimport int64_t, uint64_t

from taskgraph._native.memory.pinned cimport PinnedBuffers

cdef enum:
    FIELDS = 7

cdef struct Record:
    int64_t fields[FIELDS]
    uint64_t check

cdef class CommitRecord:
    cdef PinnedBuffers pinned
    cdef Record* records        # the two records of the line
    cdef int turn
    cdef Record last

    cpdef void record(self, int64_t generation, int64_t safe, int64_t committed_called, int64_t end_boundary,
                      int64_t exit_status) except *
    cdef void write(self) noexcept
