"""The messages that exceed the window of their receiver."""

from cpython.ref cimport PyObject

from taskgraph._native.transport.mpih cimport MPI_Comm, MPI_Request

cdef struct Deferred:
    Deferred* next
    PyObject* owner             # keeps the memory alive
    char* memory
    int nbytes, tag
    bint awaited                # the end of the epoch waits for it, unless its generation is over
    bint is_old                 # its generation is over
    MPI_Request request

cdef struct Lane:               # the incomplete messages to one rank, in their order
    Lane* next
    int peer
    Deferred* oldest
    Deferred* unsent            # the first one that MPI does not have yet, or NULL
    Deferred* newest
    int open                    # the number of those before `unsent`

cdef class Backlog:
    cdef MPI_Comm comm
    cdef int most_open          # for each rank
    cdef Lane* first            # NULL: there is nothing to advance or collect
    cdef Deferred* done         # complete messages, whose memory `collect` releases
    cdef int awaited            # the number of messages with `awaited` set
    cdef int code, failed_peer  # the error of an MPI call and its rank, or MPI_SUCCESS
    cdef Lane* lane_of(self, int peer) noexcept
    cdef bint has_unsent(self, int peer) noexcept
    cdef int add(self, int peer, char* memory, int nbytes, int tag, object owner, bint awaited) except -1
    cdef bint advance(self) noexcept nogil
    cdef void send_more(self, Lane* lane) noexcept nogil
    cdef bint are_open(self) noexcept nogil
    cdef void collect(self) noexcept
    cdef void await_none(self) noexcept
    cdef int abandon(self, int peer) noexcept
