"""Long copies of snapshots, which travel in pieces so that other messages can pass them.

A network delivers the bytes between two ranks in order. If a whole copy were handed to MPI, the next value or commit
would wait behind it, for seconds on a slow link. So only a few pieces are on their way at a time. They are synchronous
sends: an ordinary send is complete once the kernel has buffered it, and socket buffers hold megabytes.

The sender finds their number as TCP Vegas does, from the time that a piece takes. It begins with two, and allows one
more for each piece that arrives within `DELAY_NS`, and one less for each that does not. That fills a fast link, and on
a slow one a value waits for two pieces.

Both sides cut the frames in the same way, so a piece needs no header. The copies between two ranks follow each other.

`advance` needs no GIL, so that the thread of `progress` can keep copies moving while a processor computes.
"""

cimport cython
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdint cimport uint32_t
from libc.stdlib cimport calloc, free

from taskgraph._native.clock cimport now_ns
from taskgraph._native.transport.mpih cimport (
    MPI_BYTE, MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_Cancel, MPI_Irecv, MPI_Issend, tg_give_up, tg_is_null, tg_test,
)
from taskgraph._native.thresholds cimport MESSAGE_BYTES, STREAM_PIECE_BYTES

cdef enum:
    MANY_PIECES = 128           # each piece waits for a poll of both ranks, so a huge copy gets larger pieces
    LEAST_OPEN = 2
    DELAY_NS = 1000000


@cython.final
cdef class Streams:
    """The copies that one rank sends and receives in pieces. The caller sets `comm` and `tag`."""

    cdef int add(self, int peer, bint is_send, list frames, object owner, uint32_t generation) except -1:
        """Begin to send or receive some buffers. `owner` must keep them alive, and is returned by `collect`."""
        cdef Stream* stream = <Stream*>calloc(1, sizeof(Stream) + len(frames) * sizeof(Frame))
        cdef Stream** end = &self.first
        cdef const unsigned char[::1] frame
        cdef size_t total = 0
        if stream == NULL:
            raise MemoryError
        stream.frames = <Frame*>(stream + 1)
        for frame in frames:
            if frame.shape[0]:
                stream.frames[stream.count] = Frame(<char*>&frame[0], frame.shape[0])
                stream.count += 1
                total += frame.shape[0]
        stream.piece_bytes = min(max(total // MANY_PIECES, <size_t>STREAM_PIECE_BYTES), <size_t>MESSAGE_BYTES)
        stream.allowed = LEAST_OPEN if is_send else MOST_OPEN
        stream.peer, stream.is_send, stream.code = peer, is_send, MPI_SUCCESS
        stream.generation, stream.is_unwanted = generation, generation < self.generation
        stream.is_timed = not (is_send or stream.is_unwanted)
        Py_INCREF(owner)
        stream.owner = <PyObject*>owner
        while end[0] != NULL:
            if end[0].peer == peer and end[0].is_send == is_send and not end[0].is_done:
                stream.is_queued = True
            end = &end[0].next
        end[0] = stream
        if stream.is_timed and not self.timed:
            self.since_ns = now_ns()
        self.timed += stream.is_timed
        self.sending += is_send
        if not stream.is_queued:
            self.advance_one(stream)
        return 0

    cdef bint advance(self) noexcept nogil:
        """Replace the pieces that have arrived by the next ones. Return True if there were any."""
        cdef Stream* stream = self.first
        cdef bint has_moved = False
        while stream != NULL:
            if not (stream.is_queued or stream.is_done):
                has_moved |= self.advance_one(stream)
            stream = stream.next
        return has_moved

    cdef bint advance_one(self, Stream* stream) noexcept nogil:
        cdef int is_complete = 0
        cdef bint has_moved = False
        while stream.open and stream.code == MPI_SUCCESS:
            stream.code = tg_test(&stream.requests[stream.oldest], &is_complete, MPI_STATUS_IGNORE)
            if stream.code != MPI_SUCCESS or not is_complete:   # a failed piece stays open, which keeps its memory
                break
            stream.open_bytes -= stream.lengths[stream.oldest]
            if stream.is_send:
                stream.allowed += 1 if now_ns() - stream.opened_ns[stream.oldest] < DELAY_NS else -1
                stream.allowed = min(max(stream.allowed, <int>LEAST_OPEN), <int>MOST_OPEN)
            stream.oldest, stream.open, has_moved = (stream.oldest + 1) % MOST_OPEN, stream.open - 1, True
        while (stream.code == MPI_SUCCESS and stream.frame < stream.count and stream.open < MOST_OPEN
               and stream.open_bytes <= (stream.allowed - 1) * stream.piece_bytes):
            self.open_piece(stream)
        if stream.code != MPI_SUCCESS or not stream.open:
            self.finish(stream)
        return has_moved

    cdef void open_piece(self, Stream* stream) noexcept nogil:
        cdef Frame* frame = &stream.frames[stream.frame]
        cdef char* memory = frame.memory + stream.offset
        cdef int length = <int>min(frame.nbytes - stream.offset, stream.piece_bytes)
        cdef int at = (stream.oldest + stream.open) % MOST_OPEN

        # The frames of an unwanted stream may lie in a slot whose pages have been given back. Reading or writing them
        # would allocate the pages again.
        if stream.is_unwanted and stream.scratch == NULL:
            stream.scratch = <char*>calloc(1, stream.piece_bytes)
        if stream.scratch != NULL:
            memory = stream.scratch

        if stream.is_send:
            stream.code = MPI_Issend(memory, length, MPI_BYTE, stream.peer, self.tag, self.comm, &stream.requests[at])
        else:
            stream.code = MPI_Irecv(memory, length, MPI_BYTE, stream.peer, self.tag, self.comm, &stream.requests[at])
        if stream.code == MPI_SUCCESS:
            stream.lengths[at], stream.opened_ns[at] = length, now_ns()
            stream.open, stream.open_bytes = stream.open + 1, stream.open_bytes + length
            stream.offset += length
            if stream.offset == frame.nbytes:
                stream.frame, stream.offset = stream.frame + 1, 0

    cdef void finish(self, Stream* stream) noexcept nogil:
        """Mark a stream for `collect`, and let the next one with its peer begin."""
        cdef Stream* later = stream.next
        stream.is_done = True
        self.done += 1
        self.sending -= stream.is_send and not stream.is_unwanted
        self.stop_timing(stream)
        while later != NULL and not (later.peer == stream.peer and later.is_send == stream.is_send):
            later = later.next
        if later != NULL and stream.code == MPI_SUCCESS:
            later.is_queued = False

    cdef void stop_timing(self, Stream* stream) noexcept nogil:
        if stream.is_timed:
            stream.is_timed = False
            self.timed -= 1
            if not self.timed:
                self.received_ns += now_ns() - self.since_ns

    cdef bint are_open(self) noexcept nogil:
        """Return True if a stream that is still wanted needs further calls of `advance`."""
        cdef Stream* stream = self.first
        while stream != NULL and (stream.is_done or stream.is_unwanted):
            stream = stream.next
        return stream != NULL

    cdef int64_t receiving_ns(self) noexcept:
        """Return for how long copies to this rank have occupied the network, up to now.

        The receiver measures this. For the sender, a busy receiver would look like a slow network.
        """
        return self.received_ns + (now_ns() - self.since_ns if self.timed else 0)

    cdef tuple collect(self):
        """Remove a stream that is done. Return its peer, whether it was a send, its owner, and its MPI error code."""
        cdef Stream** link = &self.first
        cdef Stream* stream
        while not link[0].is_done:
            link = &link[0].next
        stream = link[0]
        found = stream.peer, stream.is_send, <object>stream.owner, stream.code
        if stream.code == MPI_SUCCESS:      # otherwise it has open requests, which `abandon` gives up
            link[0] = stream.next
            self.done -= 1
            Py_DECREF(<object>stream.owner)
            free(stream.scratch)
            free(stream)
        return found

    cdef void discard_before(self, uint32_t generation) noexcept:
        """Discard the rest of the streams of earlier generations. Nothing waits for them: a peer may never finish."""
        cdef Stream* stream = self.first
        while stream != NULL:
            if stream.generation < generation:      # a faster rank may have begun a stream of the new one
                stream.is_unwanted = True
                self.stop_timing(stream)
            stream = stream.next
        self.generation, self.sending = generation, 0

    cdef int abandon(self, int peer) except -1:
        """Give up the streams with a rank, or with all if `peer` is -1. Return how many sends were not done.

        MPI may still use the memory of a piece that was on its way, so that is never freed.
        """
        cdef Stream** link = &self.first
        cdef Stream* stream
        cdef MPI_Request* request
        cdef int i, unsent = 0
        while link[0] != NULL:
            stream = link[0]
            if peer >= 0 and stream.peer != peer:
                link = &stream.next
                continue
            for i in range(stream.open):
                request = &stream.requests[(stream.oldest + i) % MOST_OPEN]
                if not (stream.is_send or tg_is_null(request[0])):
                    MPI_Cancel(request)
                tg_give_up(request)
            self.done -= stream.is_done
            if stream.is_send and not stream.is_done:
                self.sending -= not stream.is_unwanted
                unsent += 1
            self.stop_timing(stream)
            if not stream.open:
                Py_DECREF(<object>stream.owner)
                free(stream.scratch)
            link[0] = stream.next
            free(stream)
        return unsent
