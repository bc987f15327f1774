"""The MPI requests of one rank: incomplete sends, and open receives.

Requests are stored in one array, as MPI needs them, and their data at the same index of a second array. A removed
request is replaced by a later one, so an index is valid only until the next removal. Memory that MPI may still write to
is not freed before the process ends.
"""

from cpython.ref cimport PyObject, Py_DECREF, Py_INCREF, Py_XINCREF
from libc.stdlib cimport free, malloc, realloc

from taskgraph._native.memory.message cimport PIECEMEAL, buffer_bytes, buffers_of, head_bytes, piece_bytes
from taskgraph._native.thresholds cimport EAGER_BYTES, FAR_BYTES
from taskgraph._native.transport.mpih cimport (
    MPI_BYTE, MPI_ERR_NO_MEM, MPI_REQUEST_NULL, MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_UNDEFINED, MPI_Cancel, MPI_Irecv,
    MPI_Request, MPI_Request_get_status, MPI_Wait, tg_give_up, tg_has_ulfm, tg_is_null, tg_test_any,
)


cdef class Arriving:
    pass


cdef class Sends:

    def __cinit__(self):
        self.too_many = MANY

    def __dealloc__(self):
        cdef int i
        for i in range(self.spares):
            free(self.spare[i])
        free(self.requests)
        free(self.entries)

    cdef char* eager_buffer(self) except NULL:
        """Return a buffer for the longest message that begins with a header."""
        cdef char* buffer
        if self.spares:
            self.spares -= 1
            return self.spare[self.spares]
        buffer = <char*>malloc(FAR_BYTES)
        if buffer == NULL:
            raise MemoryError
        return buffer

    cdef int add(self, MPI_Request request, int peer, int nbytes, object owner, char* buffer,
                 bint awaited) except -1:
        """Add a send. `owner` (or None) and the eager `buffer` (or NULL) are kept until it is complete."""
        cdef int i = self.count, room
        if i == self.room:
            room = max(16, 2 * self.room)
            self.requests = <MPI_Request*>grown(self.requests, room * sizeof(MPI_Request))
            self.entries = <Sending*>grown(self.entries, room * sizeof(Sending))
            self.room = room
        self.requests[i] = request
        self.entries[i].buffer = buffer
        self.entries[i].peer = peer
        self.entries[i].owner = NULL
        self.entries[i].awaited = awaited
        self.entries[i].is_transfer = owner is not None or nbytes > <int>EAGER_BYTES
        self.transfers += self.entries[i].is_transfer
        if owner is not None:
            Py_INCREF(owner)
            self.entries[i].owner = <PyObject*>owner
            self.owned += 1
        self.awaited += awaited
        self.count += 1
        return 0

    cdef void remove(self, int i) noexcept:
        """Remove a completed send, and release its memory."""
        cdef PyObject* owner = self.entries[i].owner
        cdef char* buffer = self.entries[i].buffer
        if buffer != NULL and self.spares < SPARE:
            self.spare[self.spares] = buffer
            self.spares += 1
        else:
            free(buffer)
        self.awaited -= self.entries[i].awaited
        self.transfers -= self.entries[i].is_transfer
        self.owned -= owner != NULL
        self.count -= 1
        self.entries[i] = self.entries[self.count]
        self.requests[i] = self.requests[self.count]
        if owner != NULL:
            Py_DECREF(<object>owner)

    cdef int reap(self, int* failed_peer) noexcept:
        """Remove the sends that are complete. If one has failed, set `failed_peer` and return its error code."""
        cdef int i = MPI_UNDEFINED, done = 0, code, failure = MPI_SUCCESS
        while self.count:
            code = tg_test_any(self.count, self.requests, &i, &done, MPI_STATUS_IGNORE)
            if not 0 <= i < self.count or (code == MPI_SUCCESS and not done):
                break
            if code == MPI_SUCCESS:
                self.remove(i)
            else:
                failure, failed_peer[0] = code, self.entries[i].peer
                self.abandon(failed_peer[0])
        self.too_many = self.count + MANY
        return failure

    cdef bint need_polls(self) noexcept nogil:
        """Return True if a transfer is still on its way. This lets MPI make progress."""
        cdef int i
        for i in range(self.count if self.transfers else 0):
            if self.entries[i].is_transfer and not is_complete(self.requests[i]):
                return True
        return False

    cdef void abandon(self, int peer) noexcept:
        """Give up the sends to a rank that has died.

        MPI may still read their memory, so it is kept until the next generation. Under ULFM it is never freed: ob1
        starts a send that has waited for a fragment whenever it gets one, even if that send has failed long before.
        """
        cdef int i
        for i in range(self.count):
            if self.entries[i].peer == peer and not tg_is_null(self.requests[i]):
                tg_give_up(&self.requests[i])
                if tg_has_ulfm():
                    Py_XINCREF(self.entries[i].owner)
                    self.entries[i].buffer = NULL
                self.awaited -= self.entries[i].awaited
                self.entries[i].awaited = False

    cdef void await_none(self) noexcept:
        """Stop waiting and polling for the current sends, because their generation is over."""
        cdef int i = 0
        while i < self.count:
            self.entries[i].awaited = self.entries[i].is_transfer = False
            if tg_is_null(self.requests[i]):
                self.remove(i)
            else:
                i += 1
        self.awaited = self.transfers = 0


cdef class Receives:
    """One receive for the next header of each peer, followed by those for payloads. The caller sets `comm`."""

    def __dealloc__(self):
        free(self.requests)
        free(self.entries)

    cdef bint make_room(self) noexcept nogil:
        """Make room for one more entry. Return False if there is no memory."""
        cdef int room = max(16, 2 * self.room)
        cdef void* larger
        if self.count < self.room:
            return True
        larger = realloc(self.requests, room * sizeof(MPI_Request))
        if larger != NULL:
            self.requests = <MPI_Request*>larger
            larger = realloc(self.entries, room * sizeof(Receiving))
        if larger != NULL:
            self.entries, self.room = <Receiving*>larger, room
        return larger != NULL

    cdef void move(self, int source, int target) noexcept nogil:
        self.requests[target], self.entries[target] = self.requests[source], self.entries[source]

    cdef int add_eager(self, int peer, int nbytes) except -1:
        """Add an entry for the headers of a rank, and return its index. `open_eager` opens its receive."""
        cdef int i = self.eager
        cdef char* buffer = <char*>malloc(nbytes) if self.make_room() else NULL
        if buffer == NULL:
            raise MemoryError
        self.move(i, self.count)
        self.requests[i], self.entries[i] = MPI_REQUEST_NULL, Receiving(peer, nbytes, buffer, 0, NULL, NULL)
        self.eager, self.count = self.eager + 1, self.count + 1
        return i

    cdef int open_eager(self, int i) noexcept nogil:
        """Open the receive for the next header of a rank, unless it is open. Return MPI's error code."""
        cdef Receiving* entry = &self.entries[i]
        if not tg_is_null(self.requests[i]):
            return MPI_SUCCESS
        return MPI_Irecv(entry.buffer, entry.nbytes, MPI_BYTE, entry.peer, MESSAGE, self.comm, &self.requests[i])

    cdef int open_payload(self, int peer, const Header* header, char** memory, const Sizes* sizes) noexcept nogil:
        """Open the receives for the rest of a payload, in the order of the sends. Return MPI's error code.

        `memory` has the address of the array, or of each frame. The caller keeps it alive until `claim`.
        """
        cdef size_t at, end, most
        cdef uint32_t frame
        cdef int code = MPI_SUCCESS
        for frame in range(buffers_of(header)):
            at, end = head_bytes(header, sizes), buffer_bytes(header, frame)
            most = piece_bytes(end - at, header.flags & PIECEMEAL, sizes)
            while at < end and code == MPI_SUCCESS:
                code = self.open_piece(peer, header, memory[frame] + at, <int>min(most, end - at))
                at += most
        return code

    cdef int open_piece(self, int peer, const Header* header, char* memory, int nbytes) noexcept nogil:
        cdef int code
        if not self.make_room():
            return MPI_ERR_NO_MEM
        code = MPI_Irecv(memory, nbytes, MPI_BYTE, peer, PAYLOAD, self.comm, &self.requests[self.count])
        if code == MPI_SUCCESS:
            self.entries[self.count] = Receiving(peer, nbytes, NULL, header.generation, header, NULL)
            self.count += 1
        return code

    cdef void claim(self, const Header* header, Arriving arriving, int first) noexcept:
        """Give the receives that `open_payload` has opened to their message. None has an index below `first`."""
        cdef int i
        for i in range(first, self.count):
            if self.entries[i].header == header:
                Py_INCREF(arriving)
                arriving.parts += 1
                self.entries[i].header, self.entries[i].arriving = NULL, <PyObject*>arriving

    cdef bint has_payloads(self, uint32_t generation) noexcept nogil:
        """Return True if there is a receive for a payload of this generation or a later one.

        Older ones do not count. If the host of their sender has fallen silent, MPI reports no error, and they stay open
        forever.
        """
        cdef int i
        for i in range(self.eager, self.count):
            if self.entries[i].generation >= generation:
                return True
        return False

    cdef bint need_polls(self, uint32_t generation) noexcept nogil:
        """Return True if such a payload is still on its way. This lets MPI make progress."""
        cdef int i
        for i in range(self.eager, self.count):
            if self.entries[i].generation >= generation and not is_complete(self.requests[i]):
                return True
        return False

    cdef void remove(self, int i) noexcept:
        """Remove a receive. The caller takes over the memory that it has written to."""
        if i < self.eager:
            self.eager -= 1
            self.move(self.eager, i)
            i = self.eager
        self.count -= 1
        self.move(self.count, i)

    cdef void withdraw(self) noexcept:
        """Cancel every receive, and release its memory."""
        cdef int i
        for i in range(self.count):
            if not tg_is_null(self.requests[i]):
                with nogil:
                    MPI_Cancel(&self.requests[i])
                    MPI_Wait(&self.requests[i], MPI_STATUS_IGNORE)
            free(self.entries[i].buffer)
            if self.entries[i].arriving != NULL:
                Py_DECREF(<object>self.entries[i].arriving)
        self.count = self.eager = 0


cdef inline bint is_complete(MPI_Request request) noexcept nogil:
    """Return True unless a request is still on its way. An error shows later, when the request is tested."""
    cdef int done = 1
    MPI_Request_get_status(request, &done, MPI_STATUS_IGNORE)
    return done


cdef void* grown(void* memory, size_t nbytes) except NULL:
    cdef void* larger = realloc(memory, nbytes)
    if larger == NULL:
        raise MemoryError
    return larger
