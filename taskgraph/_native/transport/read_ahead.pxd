"""The messages that arrive while the main thread computes."""

from taskgraph._native.memory.message cimport Header
from taskgraph._native.transport.mpi_sender cimport Traffic
from taskgraph._native.transport.requests cimport Receives

cdef struct Unread:
    Unread* next                # in the order of their arrival
    int peer, nbytes
    char** memory               # of the array or of each frame, if the receives for them are open; else NULL
    Header* header              # a copy of the message

cdef class ReadAhead:
    cdef Receives receives
    cdef const Traffic* traffic
    cdef Unread* first
    cdef Unread* last
    cdef Unread* spare          # for the next message, so that keeping it cannot fail
    cdef size_t held_bytes      # of the payloads that the queue has got memory for since it was last empty
    cdef bint is_stuck          # the main thread has to open the receives for the payload of `last`
    cdef int code, failed_peer  # the error of an MPI call and its rank, or MPI_SUCCESS
    cdef bint advance(self) noexcept nogil
    cdef void keep(self, int i, int nbytes) noexcept nogil
    cdef bint expect(self, Unread* unread) noexcept nogil
    cdef bint succeeds(self, int code, int peer) noexcept nogil
    cdef Unread* pop(self) noexcept
    cdef void clear(self) noexcept

cdef void discard(Unread* unread) noexcept nogil
