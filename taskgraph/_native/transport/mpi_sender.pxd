"""The sending half of the transport."""

from libc.stdint cimport int64_t, uint32_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.transport.backlog cimport Backlog
from taskgraph._native.channels.channel cimport EpochRunner, Pump
from taskgraph._native.memory.message cimport CONTROL, Header, Kind, Sizes
from taskgraph._native.transport.mpih cimport MPI_Comm
from taskgraph._native.transport.requests cimport Sends
from taskgraph._native.transport.streams cimport Streams

cdef struct Traffic:            # with one other rank, since the start: numbers of MPI messages
    uint64_t sent
    uint64_t confirmed          # of those, how many it has reported as received
    uint64_t received
    uint64_t reported           # of those, how many were reported to it
    Sizes sizes
    bint is_gone                # it has died, or the connection to it is broken
    char* batch                 # an eager buffer with the values that are held for it; NULL: there never were any
    size_t batch_bytes          # their end in that buffer; 0: there are none
    int batch_count
    uint64_t flushes            # `MpiSender.flushes` when its last value was put

cdef class MpiSender(Pump):
    cdef MPI_Comm comm
    cdef EpochRunner epoch
    cdef object codec
    cdef readonly uint32_t generation
    cdef Traffic* traffic       # by rank
    cdef int rank, ranks
    cdef bint shares_core       # this rank shares its core with others
    cdef Sends sends
    cdef int64_t window         # further messages to a rank are deferred while this many are unconfirmed
    cdef Backlog backlog
    cdef char* scratch          # buffer for the next message
    cdef bint may_hold          # the message that is being sent may wait for others
    cdef bint is_early          # it belongs to a later epoch
    cdef list holding           # the ranks for which values are held
    cdef uint64_t flushes
    cdef Streams streams
    cdef public bint streams_copies
    cdef public uint64_t uncounted          # a bit for each topic of control messages that is not counted
    cdef readonly uint64_t sent, received   # headers of this generation (`taskgraph.core.protocol.graph_check`)

    cdef int send_value(self, int peer, uint64_t channel, uint64_t epoch, object value, bint copy) except -1
    cpdef int send_control(self, int peer, uint64_t topic, uint64_t epoch, bytes data) except -1
    cdef int send_bytes(self, int peer, uint64_t topic, uint64_t epoch, const char* data, size_t size) except -1
    cpdef int send_copy(self, int peer, list frames) except -1
    cdef Header* start_header(self, uint64_t channel, uint64_t epoch) noexcept
    cdef int send_array(self, int peer, uint64_t channel, uint64_t epoch, ndarray array, bint copy) except -1
    cdef int send_number(self, int peer, uint64_t channel, uint64_t epoch, int dtype, double real,
                         int64_t integer, bint is_builtin) except -1
    cdef int send_object(self, int peer, uint64_t channel, uint64_t epoch, object value) except -1
    cdef int send_small(self, int peer, const char* memory, size_t nbytes) except -1
    cdef int send_copied(self, int peer, const char* memory, size_t nbytes) except -1
    cdef int send_frames(self, int peer, Kind kind, uint64_t channel, uint64_t epoch, list frames,
                         bint more=*) except -1
    cdef int send_scratch(self, int peer, size_t nbytes, int tag) except -1
    cdef int hold(self, int peer, size_t nbytes) except -1
    cdef int send_batch(self, int peer) except -1
    cdef int flush(self) except -1
    cdef bint must_defer(self, int peer) except -1
    cdef int send_eager(self, int peer, char** buffer, size_t nbytes, int tag) except -1
    cdef int send_payload(self, int peer, char* memory, size_t nbytes, object owner, bint awaited) except -1
    cdef int send_piece(self, int peer, char* memory, int nbytes, object owner, bint awaited) except -1
    cdef int check_mpi(self, int code, int peer) except -1
    cdef int reap(self, bint reports=*) except -1
    cdef int peer_failed(self, int peer, int code) except -1

    cdef inline bint is_counted(self, int kind, uint64_t channel) noexcept:
        return kind != CONTROL or (channel < 64 and not self.uncounted >> channel & 1)

cdef str error_text(int code)

cdef inline size_t padded(size_t nbytes) noexcept:
    """Round a size up to a multiple of 8, so that the next header of a batch is aligned."""
    return (nbytes + 7) & ~<size_t>7
