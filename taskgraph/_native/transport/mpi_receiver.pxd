"""The receiving half of the transport."""

from libc.stdint cimport int64_t, uint32_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.commits.committer cimport Committer
from taskgraph._native.memory.message cimport Header
from taskgraph._native.transport.mpi_sender cimport MpiSender
from taskgraph._native.transport.mpih cimport MPI_Status
from taskgraph._native.transport.read_ahead cimport ReadAhead
from taskgraph._native.transport.requests cimport Arriving, Receives

cdef class MpiReceiver(MpiSender):
    cdef object handlers
    cdef public object urgent   # topics of control messages that are delivered in every generation
    cdef Committer committer    # gets control messages and copies first; may be None
    cdef int64_t[::1] word_view
    cdef volatile int64_t* word     # other threads and processes write it, so each poll has to read it again
    cdef bint has_left          # this rank has left its generation, which the abort word may not show yet
    cdef int64_t storing_ns     # time spent on copies that other ranks have sent, apart from that of `streams`
    cdef Receives receives
    cdef ReadAhead ahead
    cdef bint gets_payloads     # a value has come apart from its header
    cdef int closed             # index of the receive to open again before the next poll; -1: none
    cdef object later           # messages of later generations, in the order received
    cdef dict pieces            # (rank, topic) -> the received parts of a control message, or of an object (None)
    cdef dict copies            # rank -> deque of the copies from it that are not delivered
    cdef dict mail              # rank -> deque of the values for tasks, not channels, that are not delivered

    cdef bint is_over(self) noexcept nogil
    cdef bint is_current(self, uint32_t generation) noexcept
    cdef int open_again(self) except -1
    cdef int send_receipt(self, int peer) except -1
    cdef int handle_received(self, int i, MPI_Status* status) except -1
    cdef int handle_unread(self) except -1
    cdef int handle_stream(self) except -1
    cdef int read_piece(self, int i, int count) except -1
    cdef object queue(self, int source, int kind, uint64_t channel)
    cdef bint is_next(self, int source, const Header* header)
    cdef int deliver_complete(self, object queue) except -1
    cdef int dispatch(self, int source, uint32_t generation, int kind, bint more, uint64_t channel, uint64_t epoch,
                      object memory) except -1
    cdef int read_message(self, int peer, Header* message, size_t received, char** opened) except -1
    cdef int read_batch(self, int peer, char* buffer, size_t received) except -1
    cdef ndarray waiting_buffer(self, int peer, const Header* header)
    cdef list memory_for_blocks(self, int peer, const Header* header)
    cdef object make_memory(self, Header* header, char** opened)
    cdef int fill(self, int peer, Header* header, object memory) except -1
    cdef int expect(self, Arriving arriving, const Header* header) except -1
    cdef int deliver_value(self, int kind, int source, uint64_t channel, uint64_t epoch, object memory) except -1
    cdef int deliver_copy(self, int source, object frames) except -1
    cdef int deliver_control(self, int source, bint more, uint64_t topic, uint64_t epoch, const char* data,
                             size_t size) except -1
