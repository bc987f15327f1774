"""The MPI requests of one rank: incomplete sends, and open receives."""

from cpython.ref cimport PyObject
from libc.stdint cimport uint32_t, uint64_t

from taskgraph._native.memory.message cimport Header, Sizes
from taskgraph._native.transport.mpih cimport MPI_Comm, MPI_Request

cdef enum:                      # MPI tags
    MESSAGE = 0                 # begins with a `Header`
    PAYLOAD = 1                 # bytes that a header has announced
    UNUSED = 2                  # never sent, so a probe for it only lets MPI make progress
    PIECE = 3                   # part of a stream

cdef class Arriving:
    """A large message whose header was received. Its payload is being received into `memory`."""
    cdef uint64_t channel
    cdef uint64_t epoch
    cdef uint32_t generation
    cdef int kind
    cdef bint more              # the flag `MORE`
    cdef int source
    cdef int parts              # number of receives that are not complete
    cdef object memory          # the array, or a list of frames

cdef struct Sending:            # belongs to requests[i]
    PyObject* owner             # object that owns the memory; NULL for an eager buffer
    char* buffer
    int peer
    bint awaited                # the end of the epoch waits for it, unless its generation is over
    bint is_transfer            # it may move only within calls of MPI, and its generation is not over

cdef enum:
    SPARE = 64                  # most eager buffers that are kept for reuse
    MANY = 64                   # number of new sends after which completed ones are removed

cdef class Sends:
    cdef MPI_Request* requests
    cdef Sending* entries
    cdef int count, room
    cdef int awaited            # number of entries with `awaited` set
    cdef int owned              # number of entries with an owner
    cdef int transfers          # number of entries with `is_transfer` set
    cdef int too_many           # count that triggers `reap`; some sends may never complete, so it is relative
    cdef char* spare[SPARE]
    cdef int spares
    cdef char* eager_buffer(self) except NULL
    cdef int add(self, MPI_Request request, int peer, int nbytes, object owner, char* buffer,
                 bint awaited) except -1
    cdef void remove(self, int i) noexcept
    cdef int reap(self, int* failed_peer) noexcept
    cdef bint need_polls(self) noexcept nogil
    cdef void abandon(self, int peer) noexcept
    cdef void await_none(self) noexcept

cdef struct Receiving:          # belongs to requests[i]
    int peer
    int nbytes                  # size of the buffer
    char* buffer                # of an eager receive; NULL for a payload
    uint32_t generation         # of a payload
    const Header* header        # that has announced a payload, until `Receives.claim`; else NULL
    PyObject* arriving          # message that a payload belongs to, from then on; else NULL

cdef class Receives:
    cdef MPI_Request* requests
    cdef Receiving* entries
    cdef int count, room
    cdef int eager              # number of entries for headers, which precede those for payloads
    cdef MPI_Comm comm
    cdef bint make_room(self) noexcept nogil
    cdef void move(self, int source, int target) noexcept nogil
    cdef int add_eager(self, int peer, int nbytes) except -1
    cdef int open_eager(self, int i) noexcept nogil
    cdef int open_payload(self, int peer, const Header* header, char** memory, const Sizes* sizes) noexcept nogil
    cdef int open_piece(self, int peer, const Header* header, char* memory, int nbytes) noexcept nogil
    cdef void claim(self, const Header* header, Arriving arriving, int first) noexcept
    cdef bint has_payloads(self, uint32_t generation) noexcept nogil
    cdef bint need_polls(self, uint32_t generation) noexcept nogil
    cdef void remove(self, int i) noexcept
    cdef void withdraw(self) noexcept
