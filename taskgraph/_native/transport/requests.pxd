"""The MPI requests of one rank: incomplete sends, and open receives."""

from cpython.ref cimport PyObject
from libc.stdint cimport uint32_t, uint64_t

from taskgraph._native.transport.mpih cimport MPI_Request

cdef class Arriving:
    """A large message whose header was received. Its payload is being received into `memory`."""
    cdef uint64_t channel
    cdef uint64_t epoch
    cdef uint32_t generation
    cdef int kind
    cdef int source
    cdef int parts              # number of receives that are not complete
    cdef object memory          # the array, or a list of frames

cdef struct Sending:            # belongs to requests[i]
    PyObject* owner             # object that owns the memory; NULL for an eager buffer
    char* buffer
    int peer
    bint awaited                # the end of the epoch waits for it, unless its generation is over

cdef enum:
    SPARE = 64                  # most eager buffers that are kept for reuse
    MANY = 64                   # number of new sends after which completed ones are removed

cdef class Sends:
    cdef MPI_Request* requests
    cdef Sending* entries
    cdef int count, room
    cdef int awaited            # number of entries with `awaited` set
    cdef int owned              # number of entries with an owner
    cdef int too_many           # count that triggers `reap`; some sends may never complete, so it is relative
    cdef char* spare[SPARE]
    cdef int spares
    cdef char* eager_buffer(self) except NULL
    cdef int add(self, MPI_Request request, int peer, object owner, char* buffer, bint awaited) except -1
    cdef void remove(self, int i) noexcept
    cdef int reap(self, int* failed_peer) noexcept
    cdef void abandon(self, int peer) noexcept
    cdef void await_none(self) noexcept

cdef struct Receiving:          # belongs to requests[i]
    int peer
    int nbytes                  # size of the buffer
    char* buffer                # of an eager receive; NULL for a payload
    PyObject* arriving          # message that a payload belongs to; NULL for an eager receive

cdef class Receives:
    cdef MPI_Request* requests
    cdef Receiving* entries
    cdef int count, room
    cdef int payloads           # number of entries for payloads
    cdef int add(self, MPI_Request request, int peer, int nbytes, char* buffer, Arriving arriving) except -1
    cdef void remove(self, int i) noexcept
    cdef void withdraw(self) noexcept
