"""Long copies of snapshots, which travel in pieces so that other messages can pass them."""

from cpython.ref cimport PyObject
from libc.stdint cimport int64_t, uint32_t

from taskgraph._native.transport.mpih cimport MPI_Comm, MPI_Request

cdef enum:
    MOST_OPEN = 16              # pieces of one copy that are on their way

cdef struct Frame:
    char* memory
    size_t nbytes

cdef struct Stream:
    Stream* next                # in the order in which they were added
    PyObject* owner             # keeps the memory alive
    int peer
    uint32_t generation
    bint is_send
    bint is_queued              # an earlier one with the same peer and direction is not done
    bint is_done
    bint is_timed               # it counts in `Streams.receiving_ns`
    bint is_unwanted            # its generation is over, so nobody waits for it or reads what it carries
    char* scratch               # the memory for its pieces from then on
    int code                    # of the MPI call that has failed, or MPI_SUCCESS
    Frame* frames
    int count, frame            # the number of frames, and the one with the next piece
    size_t offset               # where that piece begins
    size_t piece_bytes, open_bytes
    int allowed                 # the limit on the bytes in flight, in whole pieces
    int64_t opened_ns[MOST_OPEN]
    MPI_Request requests[MOST_OPEN]     # a ring of the pieces that are on their way
    size_t lengths[MOST_OPEN]
    int oldest, open

cdef class Streams:
    cdef MPI_Comm comm
    cdef int tag
    cdef uint32_t generation    # streams of earlier ones are unwanted
    cdef Stream* first
    cdef int sending            # the number of wanted sends that are not done
    cdef int done               # the number of streams that `collect` would return
    cdef int timed              # the number of timed receives that are not done
    cdef int64_t since_ns       # from when on there have been such
    cdef int64_t received_ns    # for how long there were such before that
    cdef int add(self, int peer, bint is_send, list frames, object owner, uint32_t generation) except -1
    cdef bint advance(self) noexcept nogil
    cdef bint advance_one(self, Stream* stream) noexcept nogil
    cdef void open_piece(self, Stream* stream) noexcept nogil
    cdef void finish(self, Stream* stream) noexcept nogil
    cdef void stop_timing(self, Stream* stream) noexcept nogil
    cdef bint are_open(self) noexcept nogil
    cdef int64_t receiving_ns(self) noexcept
    cdef tuple collect(self)
    cdef void discard_before(self, uint32_t generation) noexcept
    cdef int abandon(self, int peer) except -1
