"""Moves large values while the main thread computes."""

from libc.stdint cimport int64_t

from taskgraph._native.transport.backlog cimport Backlog
from taskgraph._native.transport.requests cimport Receives, Sends
from taskgraph._native.transport.streams cimport Streams

cdef class Progress:
    cdef Sends sends
    cdef Receives receives
    cdef Streams streams
    cdef Backlog backlog
    cdef int state              # who may call MPI
    cdef int64_t leaves         # how often the main thread has left MPI to the other one
    cdef bint is_away           # the main thread's own note that it has
    cdef bint is_possible, is_closing
    cdef object thread

    cdef int leave(self) except -1
    cdef void enter(self) noexcept
    cdef void run(self) noexcept nogil
    cdef bint poll(self) noexcept nogil
