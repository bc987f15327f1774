"""The messages that exceed the window of their receiver.

One value may consist of a thousand MPI messages, and some senders must not wait, such as the handler of another
message. If MPI got all of these at once, a receiver that dies would keep all of the sender's fragments (rule 6 of
`mpi_transport`). So they queue here, and only a few are open at a time.

They are synchronous sends, whose completion proves that the receiver has them. The backlog therefore needs neither
receipts nor the GIL, and the thread of `progress` keeps it moving while a processor computes.
"""

cimport cython
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdlib cimport calloc, free

from taskgraph._native.transport.mpih cimport MPI_BYTE, MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_Issend, tg_give_up, tg_test


@cython.final
cdef class Backlog:
    """The deferred messages of one rank. The caller sets `comm` and `most_open`.

    After an error nothing moves until the caller has abandoned `failed_peer`.
    """

    cdef Lane* lane_of(self, int peer) noexcept:
        cdef Lane* lane = self.first
        while lane != NULL and lane.peer != peer:
            lane = lane.next
        return lane

    cdef bint has_unsent(self, int peer) noexcept:
        """Return True if a message that went directly to MPI would overtake others."""
        cdef Lane* lane = self.lane_of(peer)
        return lane != NULL and lane.unsent != NULL

    cdef int add(self, int peer, char* memory, int nbytes, int tag, object owner, bint awaited) except -1:
        """Send a message after the others to its rank. `owner` must keep its memory alive."""
        cdef Lane* lane = self.lane_of(peer)
        cdef Deferred* message
        if lane == NULL:
            lane = <Lane*>zeroed(sizeof(Lane))
            lane.peer, lane.next = peer, self.first
            self.first = lane
        message = <Deferred*>zeroed(sizeof(Deferred))
        Py_INCREF(owner)
        message.owner = <PyObject*>owner
        message.memory, message.nbytes, message.tag, message.awaited = memory, nbytes, tag, awaited
        self.awaited += awaited

        if lane.oldest == NULL:
            lane.oldest = message
        else:
            lane.newest.next = message
        lane.newest = message
        if lane.unsent == NULL:
            lane.unsent = message
        self.send_more(lane)
        return 0

    cdef bint advance(self) noexcept nogil:
        """Replace the messages that have arrived by the next ones. Return True if there were any."""
        cdef Lane* lane = self.first
        cdef Deferred* message
        cdef Deferred* done_before = self.done
        cdef int is_complete = 0
        while lane != NULL:
            while lane.open and self.code == MPI_SUCCESS:
                message = lane.oldest
                self.code, self.failed_peer = tg_test(&message.request, &is_complete, MPI_STATUS_IGNORE), lane.peer
                if self.code != MPI_SUCCESS or not is_complete:
                    break
                lane.oldest, lane.open = message.next, lane.open - 1
                message.next = self.done
                self.done = message
            self.send_more(lane)
            lane = lane.next
        return self.done != done_before

    cdef void send_more(self, Lane* lane) noexcept nogil:
        cdef Deferred* message
        while lane.unsent != NULL and lane.open < self.most_open and self.code == MPI_SUCCESS:
            message, self.failed_peer = lane.unsent, lane.peer
            self.code = MPI_Issend(message.memory, message.nbytes, MPI_BYTE, lane.peer, message.tag, self.comm,
                                   &message.request)
            if self.code == MPI_SUCCESS:
                lane.unsent, lane.open = message.next, lane.open + 1

    cdef bint are_open(self) noexcept nogil:
        """Return True if a message of this generation needs further calls of `advance`."""
        cdef Lane* lane = self.first
        while lane != NULL and (lane.oldest == NULL or lane.newest.is_old):
            lane = lane.next
        return lane != NULL

    cdef void collect(self) noexcept:
        """Release the complete messages, and the lanes that have no others."""
        cdef Lane** link = &self.first
        cdef Lane* lane
        cdef Deferred* message
        while self.done != NULL:
            message = self.done
            self.done = message.next
            self.awaited -= message.awaited
            Py_DECREF(<object>message.owner)
            free(message)
        while link[0] != NULL:
            lane = link[0]
            if lane.oldest == NULL:
                link[0] = lane.next
                free(lane)
            else:
                link = &lane.next

    cdef void await_none(self) noexcept:
        """Stop waiting for the current messages. They are still sent, since a header may have announced them."""
        self.collect()
        cdef Lane* lane = self.first
        cdef Deferred* message
        while lane != NULL:
            message = lane.oldest
            while message != NULL:
                message.awaited, message.is_old = False, True
                message = message.next
            lane = lane.next
        self.awaited = 0

    cdef int abandon(self, int peer) noexcept:
        """Give up the messages to a rank, or to all if `peer` is -1. Return their number."""
        cdef Lane* lane = self.first
        cdef Deferred* message
        cdef int count = 0
        while lane != NULL:
            while lane.oldest != NULL and peer in (-1, lane.peer):
                message = lane.oldest
                if lane.open:
                    lane.open -= 1
                    Py_INCREF(<object>message.owner)    # MPI may still read this memory, so it is never freed
                    tg_give_up(&message.request)
                lane.oldest = message.next
                message.next = self.done
                self.done = message
                count += 1
            lane = lane.next
        if peer in (-1, self.failed_peer):
            self.code = MPI_SUCCESS
        self.collect()
        return count


cdef void* zeroed(size_t nbytes) except NULL:
    cdef void* memory = calloc(1, nbytes)
    if memory == NULL:
        raise MemoryError
    return memory
