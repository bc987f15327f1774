"""The messages that arrive while the main thread computes.

A payload does not move before its receiver has read the header and provided the memory. So the thread of `progress`
does that much: it queues a copy of each message, and opens the receives for its payload. The main thread reads the
queue before it polls again, and makes arrays of that memory. To the rest of the transport, the messages arrive then.

That memory adds to what the processor needs for itself, so the reading stops at `READ_AHEAD_BYTES`.

Nothing here needs the GIL, which a compiled solver may hold for the whole of its processor.
"""

cimport cython
from libc.stdint cimport uint32_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy

from taskgraph._native.memory.message cimport (
    BATCH, BLOCKS, COPY, INLINE, STREAMED, Sizes, buffer_bytes, buffers_of, flaw,
)
from taskgraph._native.memory.pool cimport allocate, release
from taskgraph._native.thresholds cimport FAR_BYTES, READ_AHEAD_BYTES
from taskgraph._native.transport.mpih cimport (
    MPI_BYTE, MPI_SUCCESS, MPI_UNDEFINED, MPI_Get_count, MPI_Status, tg_test_any,
)


@cython.final
cdef class ReadAhead:
    """The messages that the main thread has not read yet. The caller sets `receives` and `traffic`.

    Whatever is unusual stops the reading, until the main thread has emptied the queue and reset `code`.
    """

    def __dealloc__(self):
        free(self.spare)

    cdef bint advance(self) noexcept nogil:
        """Queue a message, if one has arrived. Return True in that case."""
        cdef int i, code, is_done = 0, nbytes = 0
        cdef MPI_Status status
        if self.spare == NULL:
            self.spare = <Unread*>malloc(sizeof(Unread) + FAR_BYTES)
        if self.spare == NULL or self.is_stuck or self.code != MPI_SUCCESS or self.held_bytes >= READ_AHEAD_BYTES:
            return False
        for i in range(self.receives.eager):
            if not self.succeeds(self.receives.open_eager(i), self.receives.entries[i].peer):
                return False

        i = MPI_UNDEFINED
        code = tg_test_any(self.receives.eager, self.receives.requests, &i, &is_done, &status)
        if not 0 <= i < self.receives.eager or not self.succeeds(code, self.receives.entries[i].peer):
            return False
        MPI_Get_count(&status, MPI_BYTE, &nbytes)
        self.keep(i, nbytes)
        self.is_stuck = not self.expect(self.last)
        self.succeeds(self.receives.open_eager(i), self.last.peer)
        return True

    cdef void keep(self, int i, int nbytes) noexcept nogil:
        """Add the message of a completed receive to the queue."""
        cdef Unread* unread = <Unread*>realloc(self.spare, sizeof(Unread) + nbytes)
        if unread == NULL:
            unread = self.spare
        self.spare = NULL
        unread[0] = Unread(NULL, self.receives.entries[i].peer, nbytes, NULL, <Header*>(unread + 1))
        memcpy(unread.header, self.receives.entries[i].buffer, nbytes)
        if self.first == NULL:
            self.first = unread
        else:
            self.last.next = unread
        self.last = unread

    cdef bint expect(self, Unread* unread) noexcept nogil:
        """Open the receives for a payload, if there is one. Return False if the main thread has to do that.

        Payloads are matched by their order, so no later header may be read in that case.
        """
        cdef const Header* header = unread.header
        cdef const Sizes* sizes = &self.traffic[unread.peer].sizes
        cdef uint32_t i
        if unread.nbytes >= <int>sizeof(Header) and header.kind == BATCH:
            return True
        if flaw(header, unread.nbytes, sizes) != NULL:
            return False
        if header.flags & (INLINE | STREAMED):      # streams have an order of their own
            return True
        if header.kind == COPY and header.channel == BLOCKS:    # only the worker knows its memory
            return False

        unread.memory = <char**>calloc(buffers_of(header), sizeof(char*))
        if unread.memory == NULL:
            return False
        for i in range(buffers_of(header)):
            unread.memory[i] = <char*>allocate(buffer_bytes(header, i))
            if unread.memory[i] == NULL:
                release_memory(unread)
                return False
        self.held_bytes += header.nbytes
        return self.succeeds(self.receives.open_payload(unread.peer, header, unread.memory, sizes), unread.peer)

    cdef bint succeeds(self, int code, int peer) noexcept nogil:
        if code != MPI_SUCCESS:
            self.code, self.failed_peer = code, peer
        return code == MPI_SUCCESS

    cdef Unread* pop(self) noexcept:
        """Remove the first message. The caller takes over its memory, and calls `discard`."""
        cdef Unread* unread = self.first
        self.first = unread.next
        if self.first == NULL:
            self.is_stuck, self.held_bytes = False, 0
        return unread

    cdef void clear(self) noexcept:
        """Drop all messages, whose receives have been withdrawn."""
        cdef Unread* unread
        while self.first != NULL:
            unread = self.pop()
            if not self.traffic[unread.peer].is_gone:
                release_memory(unread)
            discard(unread)
        self.code = MPI_SUCCESS


cdef void release_memory(Unread* unread) noexcept nogil:
    cdef uint32_t i
    if unread.memory != NULL:
        for i in range(buffers_of(unread.header)):
            release(unread.memory[i])
        free(unread.memory)
        unread.memory = NULL


cdef void discard(Unread* unread) noexcept nogil:
    """Free a message, but not the memory of its payload."""
    free(unread.memory)
    free(unread)
