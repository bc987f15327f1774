"""The MPI requests of one rank: incomplete sends, and open receives.

Requests are stored in one array, as MPI needs them, and their data at the same index of a second array. A removed
request is replaced by the last one, so an index is valid only until the next removal. Memory that MPI may still write
to is not freed before the process ends.
"""

from cpython.ref cimport PyObject, Py_DECREF, Py_INCREF
from libc.stdlib cimport free, malloc, realloc

from taskgraph._native.transport.mpih cimport (
    MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_UNDEFINED, MPI_Cancel, MPI_Request, MPI_Request_free, MPI_Wait, tg_is_null,
    tg_test_any,
)
from taskgraph._native.thresholds cimport EAGER_BYTES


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
        """Return a buffer with `EAGER_BYTES` bytes."""
        cdef char* buffer
        if self.spares:
            self.spares -= 1
            return self.spare[self.spares]
        buffer = <char*>malloc(EAGER_BYTES)
        if buffer == NULL:
            raise MemoryError
        return buffer

    cdef int add(self, MPI_Request request, int peer, object owner, char* buffer, bint awaited) except -1:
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

    cdef void abandon(self, int peer) noexcept:
        """Give up the sends to a rank that has died.

        MPI may still read their memory, so it is kept until the next generation. The requests are freed, because Open
        MPI ends the process if a request that it has reported as failed completes after all.
        """
        cdef int i
        for i in range(self.count):
            if self.entries[i].peer == peer and not tg_is_null(self.requests[i]):
                MPI_Request_free(&self.requests[i])
                self.awaited -= self.entries[i].awaited
                self.entries[i].awaited = False

    cdef void await_none(self) noexcept:
        """Stop waiting for the current sends at the end of an epoch, because their generation is over."""
        cdef int i = 0
        while i < self.count:
            self.entries[i].awaited = False
            if tg_is_null(self.requests[i]):
                self.remove(i)
            else:
                i += 1
        self.awaited = 0


cdef class Receives:

    def __dealloc__(self):
        free(self.requests)
        free(self.entries)

    cdef int add(self, MPI_Request request, int peer, int nbytes, char* buffer, Arriving arriving) except -1:
        """Add a receive. `buffer`, or the memory of `arriving`, is kept until it is complete."""
        cdef int i = self.count, room
        if i == self.room:
            room = max(16, 2 * self.room)
            self.requests = <MPI_Request*>grown(self.requests, room * sizeof(MPI_Request))
            self.entries = <Receiving*>grown(self.entries, room * sizeof(Receiving))
            self.room = room
        self.requests[i] = request
        self.entries[i].peer = peer
        self.entries[i].nbytes = nbytes
        self.entries[i].buffer = buffer
        self.entries[i].arriving = NULL
        if arriving is not None:
            Py_INCREF(arriving)
            arriving.parts += 1
            self.payloads += 1
            self.entries[i].arriving = <PyObject*>arriving
        self.count += 1
        return 0

    cdef void remove(self, int i) noexcept:
        """Remove a receive. The caller takes over the memory that it has written to."""
        self.payloads -= self.entries[i].arriving != NULL
        self.count -= 1
        self.requests[i] = self.requests[self.count]
        self.entries[i] = self.entries[self.count]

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
        self.count = self.payloads = 0


cdef void* grown(void* memory, size_t nbytes) except NULL:
    cdef void* larger = realloc(memory, nbytes)
    if larger == NULL:
        raise MemoryError
    return larger
