"""Moves large values while the main thread computes."""

from libc.stdint cimport int64_t, uint32_t

from taskgraph._native.transport.backlog cimport Backlog
from taskgraph._native.transport.read_ahead cimport ReadAhead
from taskgraph._native.transport.requests cimport Sends
from taskgraph._native.transport.streams cimport Streams

cdef class Progress:
    cdef Sends sends
    cdef ReadAhead ahead
    cdef Streams streams
    cdef Backlog backlog
    cdef int state              # who may call MPI
    cdef int64_t leaves         # how often the main thread has left MPI to the other one
    cdef bint is_away           # the main thread's own note that it has
    cdef bint is_possible, is_closing
    cdef uint32_t generation
    cdef object thread
    cdef bint is_waiting        # what `is_needed` said at the last poll of that thread
    cdef int64_t fastest_ns     # of its polls for a transfer

    cdef int leave(self) except -1
    cdef void enter(self) noexcept
    cdef void run(self) noexcept nogil
    cdef bint burst(self, int64_t leaves) noexcept nogil
    cdef bint is_needed(self) noexcept nogil
