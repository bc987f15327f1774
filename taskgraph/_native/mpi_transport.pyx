"""The transport: the messages that one rank sends to others and receives from them over MPI.

A message is one eager send of header and payload, or, above `EAGER_BYTES`, a header followed by the payload. A payload
of up to `PIECEWISE_BYTES` is sent in eager pieces: above 4016 bytes Open MPI starts with a handshake, which takes 2 us,
and a piece takes 0.6 us. A longer payload is copied and sent piece by piece: the receiver gets one piece while the next
one is copied. Short values for one rank may share a message (`Peer.send_soon`), and a long copy of a snapshot may
travel in pieces that other messages pass (`streams`).

MPI keeps the order of messages between two ranks, so a payload needs no id: the receiver posts the receive for it after
it has read the header. For each peer one receive for headers is always open when this rank polls. The header contains
the generation. A message of an older generation is received and dropped, so that the request of the sender completes.
A message of a later one is kept until this rank adopts that generation.

Payloads complete in any order. This does not matter for values of channels, which are identified by channel and epoch.
But a copy of a snapshot may be a change of the one before, and a task receives values from another task in the order in
which they were sent (`taskgraph.tasks.task_messenger`). So these two kinds wait until those before them are complete.

Rule 1: a buffer stays alive until its request is complete. `requests` keeps it.
Rule 2: a send to a dead rank may never complete. Nothing waits for a send of an older generation.
Rule 3: every wait polls the abort word and every open receive, without the GIL.
Rule 4: if ranks share a core, an MPI poll that finds nothing gives the core to another rank, which may keep it for a
millisecond. So a rank that has work polls only from time to time.
Rule 5: only one thread at a time may use an `MpiTransport`.
Rule 6: a rank has few messages on the way to another one. Open MPI stores messages for a rank of the same machine in
fragments, 512 for each sender. Those for a rank that dies never come back, and without free ones the sender can send to
nobody. So the receiver reports how many messages it has received, and a sender that is too far ahead waits.
"""

from cpython.exc cimport PyErr_CheckSignals
from cpython.long cimport PyLong_AsLongAndOverflow
from cpython.ref cimport Py_DECREF
from libc.stdint cimport int64_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memmove, memset
cimport numpy as cnp
from numpy cimport ndarray
from posix.time cimport nanosleep, timespec

from taskgraph._native.channel cimport EpochRunner, Port, Pump
from taskgraph._native.clock cimport now_ns
from taskgraph._native.committer cimport Committer
from taskgraph._native.message cimport (
    ARRAY, BATCH, BULK, CONTROL, COPY, EAGER_BYTES, FORTRAN, INLINE, MAX_FRAMES, MORE, NAMED_DTYPE, NUMBER, OBJECT,
    PIECEMEAL, PIECEWISE_BYTES, REUSED_BYTES, SCALAR, STREAMED, check, copied, describe, empty, empty_bytes, fits,
    head_bytes, Header, is_plain, Kind, lead_bytes,
)
from taskgraph._native.mpih cimport (
    MPI_BYTE, MPI_REQUEST_NULL, MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_UNDEFINED, TG_PROC_FAILED, MPI_Cancel, MPI_Comm,
    MPI_Comm_rank, MPI_Comm_size, MPI_Error_class, MPI_Error_string, MPI_Get_count, MPI_Iprobe, MPI_Irecv, MPI_Isend,
    MPI_Request, MPI_Request_free, MPI_Status, MPI_Test, MPI_Testany, tg_is_null,
)
from taskgraph._native.progress cimport Progress
from taskgraph._native.requests cimport Arriving, Receives, Sends
from taskgraph._native.streams cimport STREAMED_BYTES, Streams

from collections import deque

import numpy as np

from taskgraph.errors import CannotPickle, EpochAborted, GraphError, TaskgraphError, TransportError

cnp.import_array()

cdef object float64 = np.float64, int64 = np.int64

cdef extern from "numpy/arrayobject.h":
    object PyArray_Scalar(void* data, cnp.dtype dtype, void* base)

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef enum:
    MESSAGE = 0                 # MPI tags
    PAYLOAD = 1
    UNUSED = 2
    PIECE = 3

cdef enum:
    CHUNK = 1 << 30         # bytes of one payload message: an MPI count is an int
    LEAST_PIECE = 1 << 16   # smallest piece of a copied payload: smaller ones cost more in messages than they save
    MOST_PIECE = 1 << 20
    MANY_PIECES = 64        # most pieces of a huge array, because each MPI poll takes longer with more requests
    REAPED_BYTES = 1 << 19  # before a copy of this size, completed sends are removed: their memory may be in the cache
    PROBED = 4              # how many ranks without an open receive a wait probes after each poll
    AT_ONCE = 256           # size of the longest message that Open MPI sends completely within MPI_Isend
    MOST_HELD = 1024        # size of the longest message that waits for others

cdef enum:
    FRAGMENTS = 512             # of Open MPI, for the messages of one rank to all others of its machine
    RECEIPTS = 16               # a receiver reports after so many messages
    AT_A_TIME = 31              # so many messages Open MPI handles in one poll
cdef uint64_t RECEIPT = ~0ULL   # topic of the control message that reports them

cdef enum:
    POLLS_WITH_GIL = 16
    # Time between two polls while this rank has work; the second one while a large message is in transit. If ranks
    # share cores, a poll that finds nothing gives the core to another rank, which may compute.
    LOOK_NS = 2000000
    LOOK_LARGE_NS = 50000

cdef enum Outcome:          # result of a wait, unless it is the index of a completed receive
    ABORTED = -1
    IDLE = -2
    SIGNALS = -3
    SENT = -4
    FAILED = -5
    FAILED_SEND = -6
    STRANGER = -7               # a message of a rank without an open receive
    STREAM_DONE = -8

cdef struct Traffic:            # with one other rank, since the start: numbers of MPI messages
    uint64_t sent
    uint64_t confirmed          # of those, how many it has reported as received
    uint64_t received
    uint64_t reported           # of those, how many were reported to it
    bint is_gone                # it has died according to MPI
    char* batch                 # an eager buffer with the values that are held for it; NULL: there never were any
    size_t batch_bytes          # their end in that buffer; 0: there are none
    int batch_count
    uint64_t flushes            # `MpiTransport.flushes` when its last value was put


cdef class Peer(Port):
    """The connection to one other rank."""
    cdef MpiTransport transport
    cdef readonly int rank

    cpdef int send(self, uint64_t channel, uint64_t epoch, object value, bint copy) except -1:
        if self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)
        return self.send_now(channel, epoch, value, copy)

    cdef int send_now(self, uint64_t channel, uint64_t epoch, object value, bint copy) except -1:
        cdef int overflow = 0
        cdef int64_t integer
        if type(value) is ndarray and is_plain(<ndarray>value):
            return self.transport.send_array(self.rank, channel, epoch, <ndarray>value, copy)
        if type(value) is float or type(value) is float64:
            return self.transport.send_number(self.rank, channel, epoch, cnp.NPY_DOUBLE, value, 0, type(value) is float)
        if type(value) is int or type(value) is int64:
            integer = PyLong_AsLongAndOverflow(value, &overflow)
            if not overflow:
                return self.transport.send_number(self.rank, channel, epoch, cnp.NPY_INT64, 0, integer,
                                                  type(value) is int)
        return self.transport.send_frames(self.rank, OBJECT, channel, epoch, self.transport.codec.encode(value))

    cdef int send_soon(self, uint64_t channel, uint64_t epoch, object value, bint copy, bint holds_first) except -1:
        cdef Traffic* traffic = &self.transport.traffic[self.rank]
        if self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)
        self.transport.may_hold = holds_first or traffic.flushes == self.transport.flushes
        traffic.flushes = self.transport.flushes
        try:
            return self.send_now(channel, epoch, value, copy)
        finally:
            self.transport.may_hold = False

    cdef int send_early(self, uint64_t channel, uint64_t epoch, object value, bint may_hold) except -1:
        # A rank that has never reported may not listen to this one before the value is due, and may need it until then.
        cdef bint listens = self.transport.traffic[self.rank].confirmed > 0
        if listens and self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)
        self.transport.may_hold, self.transport.is_early = may_hold, True
        try:
            return self.send_now(channel, epoch, value, False)
        finally:
            self.transport.may_hold = self.transport.is_early = False


cdef class MpiTransport(Pump):
    """The point-to-point connections of one rank.

    Parameters
    ----------
    comm : int
        Address of an ``MPI_Comm`` that nothing else uses, with the error handler ``MPI_ERRORS_RETURN``.
    word : memoryview
        The abort word, a writable buffer of signed 64-bit integers. A wait ends with `EpochAborted` when the word is
        negative, or higher than the generation of this rank.
    epoch : EpochRunner
        Receives the values.
    codec
        Converts objects to buffers and dtypes to bytes, and back (`taskgraph.tasks.codec.Codec`).
    handlers
        ``on_control(source, topic, epoch, data)`` is called for every control message of this generation,
        ``on_copy(source, frames)`` for every copy of a snapshot, and ``on_stray(source, generation)`` for every
        message of another generation (one of a later generation is kept). ``on_lost(rank)`` is called when MPI reports
        that a peer has died. The rank is then no longer a peer.
    spin_s, doze_s : float
        A wait polls without a pause for `spin_s` seconds, then yields the processor between polls. After `doze_s`
        seconds it sleeps between polls. If `spin_s` is zero, ranks share cores.
    idle_s : float
        `on_idle` is called when a wait has lasted for `idle_s` seconds.
    """
    cdef MPI_Comm comm
    cdef EpochRunner epoch
    cdef object codec
    cdef object handlers
    cdef readonly uint32_t generation
    cdef public object urgent   # topics of control messages that are delivered in every generation
    cdef Committer committer    # gets control messages and copies first; may be None
    cdef dict peers
    cdef Traffic* traffic       # by rank
    cdef int rank, ranks
    cdef int64_t window         # a sender waits if so many messages are on the way to a rank
    cdef int64_t lost           # messages that were on the way to ranks that have died
    # sends
    cdef Sends sends
    cdef char* scratch          # buffer for the next message
    cdef Progress progress
    cdef bint may_hold          # the message that is being sent may wait for others
    cdef bint is_early          # it belongs to a later epoch
    cdef list holding           # the ranks for which values are held
    cdef uint64_t flushes
    cdef Streams streams
    cdef public bint streams_copies
    cdef int64_t storing_ns     # time spent on copies that other ranks have sent, apart from that of `streams`
    # waits
    cdef int64_t[::1] word_view
    cdef volatile int64_t* word
    cdef public object on_idle
    cdef int64_t spin_ns, doze_ns, idle_ns
    cdef int64_t polled_at      # time of the last poll
    cdef bint shares            # this rank shares its core with others
    # receives
    cdef Receives receives
    cdef int closed             # index of the receive to open again before the next poll; -1: none
    cdef list later             # messages of later generations, in the order received
    cdef int* strangers         # ranks that may send, but have no open receive yet: see `listen`
    cdef int num_strangers
    cdef int next_stranger      # index of the one to probe next
    cdef dict pieces            # (rank, topic) -> the received parts of an incomplete control message
    cdef dict copies            # rank -> deque of the copies from it that are not delivered
    cdef dict mail              # rank -> deque of the values for tasks, not channels, that are not delivered

    def __cinit__(self):
        self.sends = Sends()
        self.scratch = self.sends.eager_buffer()
        self.receives = Receives()
        self.streams = Streams()
        self.holding = []
        self.closed, self.flushes = -1, 1

    def __init__(self, uintptr_t comm, int64_t[::1] word not None, EpochRunner epoch not None, codec, handlers,
                 double spin_s, double doze_s, double idle_s=0.02):
        cdef int ranks = 0
        self.comm = (<MPI_Comm*>comm)[0]
        MPI_Comm_size(self.comm, &ranks)
        MPI_Comm_rank(self.comm, &self.rank)
        self.traffic = <Traffic*>calloc(ranks, sizeof(Traffic))
        if self.traffic == NULL:
            raise MemoryError
        self.ranks, self.window = ranks, FRAGMENTS // 4
        self.streams.comm, self.streams.tag = self.comm, PIECE
        self.progress = Progress(self.sends, self.receives, self.streams)
        self.epoch, self.codec, self.handlers = epoch, codec, handlers
        self.word_view = word
        self.word = &word[0]
        self.spin_ns = <int64_t>(spin_s * 1e9)
        self.shares = self.spin_ns == 0
        self.doze_ns = <int64_t>(doze_s * 1e9)
        self.idle_ns = <int64_t>(idle_s * 1e9)
        self.urgent = frozenset()
        self.peers, self.pieces, self.copies, self.mail, self.later = {}, {}, {}, {}, []
        epoch.attach(self)

    def __dealloc__(self):
        cdef int rank
        for rank in range(self.ranks):
            free(self.traffic[rank].batch)
        free(self.scratch)
        free(self.strangers)
        free(self.traffic)

    @property
    def copying_ns(self):
        """How long it has taken to receive the copies of snapshots, and to handle them."""
        return self.storing_ns + self.streams.receiving_ns()

    @property
    def moves_in_background(self):
        """Whether transfers go on while a processor of a graph computes."""
        return self.progress.is_possible

    @property
    def is_receiving(self):
        """Whether a long value is on its way to this rank."""
        return self.receives.payloads > 0

    def peer(self, int rank):
        """Return the connection to `rank`. The first call opens the receive for messages from it."""
        cdef Peer peer = self.peers.get(rank)
        cdef char* buffer
        if peer is None:
            peer = Peer()
            peer.transport = self
            peer.rank = rank
            buffer = <char*>malloc(EAGER_BYTES)
            if buffer == NULL:
                raise MemoryError
            self.post(buffer, EAGER_BYTES, rank, MESSAGE, buffer, None)
            self.peers[rank] = peer
            self.forget_stranger(rank)
        return peer

    def listen(self, ranks):
        """Receive messages from these ranks too, but open no receive before the first one comes.

        Each open receive makes every poll slower. So waits look for first messages of a few ranks at a time.
        """
        cdef int rank
        free(self.strangers)
        self.num_strangers = self.next_stranger = 0
        self.strangers = <int*>malloc(max(len(ranks), 1) * sizeof(int))
        if self.strangers == NULL:
            raise MemoryError
        for rank in ranks:
            if rank not in self.peers and not self.traffic[rank].is_gone:
                self.strangers[self.num_strangers] = rank
                self.num_strangers += 1

    cdef void forget_stranger(self, int rank) noexcept:
        cdef int i
        for i in range(self.num_strangers):
            if self.strangers[i] == rank:
                self.num_strangers -= 1
                self.strangers[i] = self.strangers[self.num_strangers]
                return

    cdef int probe(self, int* rank) noexcept nogil:
        """Look for a message of the next few strangers. Return True, and its rank, if there is one, or it has died."""
        cdef int _turn, there = 0
        for _turn in range(min(self.num_strangers, <int>PROBED)):
            self.next_stranger = (self.next_stranger + 1) % self.num_strangers
            rank[0] = self.strangers[self.next_stranger]
            if MPI_Iprobe(rank[0], MESSAGE, self.comm, &there, MPI_STATUS_IGNORE) != MPI_SUCCESS or there:
                return True
        return False

    def attach_committer(self, Committer committer not None):
        """Give control messages and copies to `committer` first. Return True, because this transport supports it."""
        self.committer = committer
        return True

    # ---- sending ----

    cpdef int send_control(self, int peer, uint64_t topic, uint64_t epoch, bytes data) except -1:
        """Send bytes to the worker on another rank. They are copied, and arrive in the order of the calls.

        To keep this order, long ones are sent in several eager messages: a separate payload could complete after the
        next message.
        """
        cdef Header* header
        cdef const char* memory = data
        cdef size_t at = 0, size = len(data), room = EAGER_BYTES - sizeof(Header) - 8, part = min(size, room)
        while True:
            header = self.start_header(topic, epoch)
            header.kind = CONTROL
            header.dtype = header.ndim = 0
            header.meta = 0
            header.frames = 1
            header.nbytes = part
            header.flags = INLINE | MORE if at + part < size else INLINE
            (<uint64_t*>(header + 1))[0] = part
            memcpy(self.scratch + lead_bytes(header), memory + at, part)
            self.send_scratch(peer, lead_bytes(header) + part, MESSAGE)
            at += part
            if at == size:
                return 0
            part = min(size - at, room)

    def send_bulk(self, int peer, uint64_t topic, list frames not None):
        """Send buffers to the worker on another rank, from their own memory. They must not change any more.

        Later messages may overtake them. This may wait for the receiver, and receives messages meanwhile.
        """
        if self.on_the_way(peer) >= self.window:
            self.wait_for_receipt(peer)
        self.send_frames(peer, BULK, topic, 0, frames)

    cpdef int send_copy(self, int peer, list frames) except -1:
        return self.send_frames(peer, COPY, 0, 0, frames)

    cdef Header* start_header(self, uint64_t channel, uint64_t epoch) noexcept:
        cdef Header* header = <Header*>self.scratch
        header.channel = channel
        header.epoch = epoch
        header.generation = self.generation
        return header

    cdef int send_array(self, int peer, uint64_t channel, uint64_t epoch, ndarray array, bint copy) except -1:
        cdef Header* header
        cdef bytes dtype
        cdef size_t lead, head, nbytes = cnp.PyArray_NBYTES(array)
        cdef char* memory
        cdef bint ours = not (cnp.PyArray_IS_C_CONTIGUOUS(array) or cnp.PyArray_IS_F_CONTIGUOUS(array))
        if ours:
            array = copied(array)
        header = self.start_header(channel, epoch)
        describe(array, header)
        lead = lead_bytes(header)
        memcpy(header + 1, cnp.PyArray_DIMS(array), 8 * header.ndim)
        if header.flags & NAMED_DTYPE:
            dtype = self.codec.dump_dtype(<object>cnp.PyArray_DESCR(array))
            if lead + <size_t>len(dtype) > EAGER_BYTES:
                return self.send_frames(peer, OBJECT, channel, epoch, self.codec.encode(array))
            header.meta = <uint32_t>len(dtype)
            memcpy(self.scratch + lead, <const char*>dtype, header.meta)
            lead += header.meta
        memory = <char*>cnp.PyArray_DATA(array)
        if lead + nbytes <= EAGER_BYTES:
            header.flags |= INLINE
            memcpy(self.scratch + lead, memory, nbytes)
            return self.send_scratch(peer, lead + nbytes, MESSAGE)
        copy = copy and not ours
        if copy and nbytes > PIECEWISE_BYTES:
            header.flags |= PIECEMEAL
        head = head_bytes(header)
        memcpy(self.scratch + lead, memory, head)
        self.send_scratch(peer, lead + head, MESSAGE)
        if self.epoch.hook is not None:
            self.epoch.hook("send.middle", None)
        if nbytes <= PIECEWISE_BYTES:
            return self.send_small(peer, memory + head, nbytes - head)
        if copy:
            return self.send_copied(peer, memory, nbytes)
        return self.send_payload(peer, memory, nbytes, array, not (ours or self.is_early))

    cdef int send_number(self, int peer, uint64_t channel, uint64_t epoch, int dtype, double real,
                         int64_t integer, bint is_builtin) except -1:
        """Send a float or an int of Python or NumPy. Pickling it would take several times as long as the message."""
        cdef Header* header = self.start_header(channel, epoch)
        header.kind = ARRAY
        header.dtype = dtype
        header.ndim = 0
        header.flags = INLINE | NUMBER if is_builtin else INLINE | NUMBER | SCALAR
        header.frames = header.meta = 0
        header.nbytes = 8
        if dtype == cnp.NPY_DOUBLE:
            (<double*>(header + 1))[0] = real
        else:
            (<int64_t*>(header + 1))[0] = integer
        return self.send_scratch(peer, sizeof(Header) + 8, MESSAGE)

    cdef int send_small(self, int peer, const char* memory, size_t nbytes) except -1:
        """Send the rest of a short payload in eager messages."""
        cdef size_t at = 0, part
        while at < nbytes:
            part = min(nbytes - at, <size_t>EAGER_BYTES)
            memcpy(self.scratch, memory + at, part)
            self.send_scratch(peer, part, PAYLOAD)
            at += part
        return 0

    cdef int send_copied(self, int peer, const char* memory, size_t nbytes) except -1:
        """Copy a long payload piece by piece, and send each piece at once."""
        cdef size_t at = 0, part, most = piece_bytes(nbytes, True)
        cdef ndarray ours
        cdef char* copy
        if nbytes >= REAPED_BYTES and not self.shares:
            self.reap()       # the new copy can then reuse the memory of completed ones
        ours = empty_bytes(nbytes)
        copy = <char*>cnp.PyArray_DATA(ours)
        while at < nbytes:
            part = min(nbytes - at, most)
            memcpy(copy + at, memory + at, part)
            self.send_piece(peer, copy + at, <int>part, ours, False)
            at += part
        return 0

    cdef int send_frames(self, int peer, Kind kind, uint64_t channel, uint64_t epoch, list frames) except -1:
        """Send frames. They must not change until they are sent."""
        cdef Header* header = self.start_header(channel, epoch)
        cdef uint64_t* sizes = <uint64_t*>(header + 1)
        cdef const unsigned char[::1] frame
        cdef size_t at
        cdef int i, count = <int>len(frames)
        cdef bint is_streamed
        if count > MAX_FRAMES:
            raise ValueError(f"{count} frames are more than {MAX_FRAMES}")
        header.kind = kind
        header.dtype = header.ndim = header.flags = 0
        header.meta = 0
        header.frames = count
        header.nbytes = 0
        for i in range(count):
            sizes[i] = len(frames[i])
            header.nbytes += sizes[i]
        at = lead_bytes(header)
        if at + header.nbytes <= EAGER_BYTES:
            header.flags = INLINE
            for i in range(count):
                frame = frames[i]
                if frame.shape[0]:
                    memcpy(self.scratch + at, &frame[0], frame.shape[0])
                    at += frame.shape[0]
            return self.send_scratch(peer, at, MESSAGE)
        is_streamed = kind == COPY and self.streams_copies and header.nbytes > STREAMED_BYTES
        header.flags = STREAMED if is_streamed else 0
        self.send_scratch(peer, at, MESSAGE)
        if self.epoch.hook is not None and kind != BULK:
            self.epoch.hook("replicate.middle" if kind == COPY else "send.middle", None)
        if is_streamed:
            return 0 if self.traffic[peer].is_gone else self.streams.add(peer, True, frames, tuple(frames))
        for i in range(count):
            frame = frames[i]
            if frame.shape[0]:
                self.send_payload(peer, <char*>&frame[0], frame.shape[0], frames[i], False)
        return 0

    cdef int send_scratch(self, int peer, size_t nbytes, int what) except -1:
        """Send the scratch buffer, or add it to the values that are held for a rank."""
        cdef const Header* header = <Header*>self.scratch
        if self.may_hold and what == MESSAGE and header.flags & INLINE and nbytes <= MOST_HELD:
            return self.hold(peer, nbytes)
        if self.traffic[peer].batch_bytes:      # messages keep their order
            self.send_batch(peer)
        return self.send_eager(peer, &self.scratch, nbytes, what)

    cdef int hold(self, int peer, size_t nbytes) except -1:
        cdef Traffic* traffic = &self.traffic[peer]
        if traffic.batch_bytes + padded(nbytes) > EAGER_BYTES:
            self.send_batch(peer)
        if traffic.batch == NULL:
            traffic.batch = self.sends.eager_buffer()
        if not traffic.batch_bytes:
            traffic.batch_bytes, traffic.batch_count = sizeof(Header), 0
            self.holding.append(peer)
        memcpy(traffic.batch + traffic.batch_bytes, self.scratch, nbytes)
        traffic.batch_bytes += padded(nbytes)
        traffic.batch_count += 1
        if not self.held_since_ns:
            self.held_since_ns = now_ns()
        return 0

    cdef int send_batch(self, int peer) except -1:
        cdef Traffic* traffic = &self.traffic[peer]
        cdef Header* header = <Header*>traffic.batch
        cdef size_t nbytes = traffic.batch_bytes
        traffic.batch_bytes = 0
        if traffic.batch_count == 1:    # alone it is read faster, and may stay below `AT_ONCE`
            nbytes = lead_bytes(header + 1) + header[1].nbytes
            memmove(header, header + 1, nbytes)
        else:
            memset(header, 0, sizeof(Header))
            header.kind = BATCH
        return self.send_eager(peer, &traffic.batch, nbytes, MESSAGE)

    cdef int flush(self) except -1:
        cdef int peer
        self.flushes += 1
        if self.held_since_ns:
            self.held_since_ns = 0
            for peer in self.holding:
                if self.traffic[peer].batch_bytes:
                    self.send_batch(peer)
            self.holding.clear()
        return 0

    cdef int send_eager(self, int peer, char** buffer, size_t nbytes, int what) except -1:
        """Send an eager buffer. If MPI still needs it, keep it with the request and put a new one in its place."""
        cdef MPI_Request request
        cdef int done = 0, code = MPI_SUCCESS
        if self.traffic[peer].is_gone:
            return 0
        self.traffic[peer].sent += 1
        if not self.check_mpi(MPI_Isend(buffer[0], <int>nbytes, MPI_BYTE, peer, what, self.comm, &request), peer):
            return 0
        if nbytes <= AT_ONCE or not self.shares:
            code = MPI_Test(&request, &done, MPI_STATUS_IGNORE)
        if code != MPI_SUCCESS or not done:
            self.sends.add(request, peer, None, buffer[0], False)
            buffer[0] = self.sends.eager_buffer()
            self.check_mpi(code, peer)
            if self.sends.count >= self.sends.too_many:
                self.reap()
        return 0

    cdef int send_payload(self, int peer, char* memory, size_t nbytes, object owner, bint awaited) except -1:
        cdef size_t at = 0, part, most = piece_bytes(nbytes, False)
        while at < nbytes:
            part = min(most, nbytes - at)
            self.send_piece(peer, memory + at, <int>part, owner, awaited)
            at += part
        return 0

    cdef int send_piece(self, int peer, char* memory, int nbytes, object owner, bint awaited) except -1:
        cdef MPI_Request request
        cdef int done = 0, code = MPI_SUCCESS
        if self.traffic[peer].is_gone:
            return 0
        self.traffic[peer].sent += 1
        if not self.check_mpi(MPI_Isend(memory, nbytes, MPI_BYTE, peer, PAYLOAD, self.comm, &request), peer):
            return 0
        if nbytes <= EAGER_BYTES and not self.shares:
            code = MPI_Test(&request, &done, MPI_STATUS_IGNORE)
        if code != MPI_SUCCESS or not done:
            self.sends.add(request, peer, owner, NULL, awaited)
            self.check_mpi(code, peer)
        return 0

    cdef int check_mpi(self, int code, int peer) except -1:
        """Return 1 if an MPI call succeeded, 0 if the peer has died. Raise TransportError for any other error."""
        cdef int error_class = 0
        if code == MPI_SUCCESS:
            return 1
        MPI_Error_class(code, &error_class)
        if error_class != TG_PROC_FAILED:
            raise TransportError(f"MPI: {error_text(code)} (rank {peer})")
        self.remove_peer(peer)
        return 0

    cdef int leave(self) except -1:
        return self.progress.leave() if self.has_transfers() else 0

    cdef inline bint has_transfers(self) noexcept:
        return self.sends.owned or self.receives.payloads or self.streams.first != NULL

    cdef void enter(self) noexcept:
        self.progress.enter()

    # ---- waiting ----

    cdef inline bint is_over(self) noexcept nogil:
        """Return True if the generation of this rank is over."""
        return self.word[0] < 0 or self.word[0] > <int64_t>self.generation

    cpdef int pump(self) except -1:
        cdef int _turn
        cdef int64_t start
        self.flush()
        for _turn in range(POLLS_WITH_GIL):      # releasing the GIL and taking it again costs as much as a message
            if self.is_over():
                raise EpochAborted
            if self.receive_any():
                return 1
        start = now_ns()
        while not self.step(False, start):
            pass
        return 1

    cdef inline int64_t on_the_way(self, int peer) noexcept:
        """Return how many messages to a rank it has not reported as received."""
        return self.traffic[peer].sent - self.traffic[peer].confirmed

    cdef int wait_for_receipt(self, int peer) except -1:
        """Wait until fewer messages are on the way to a rank. Messages are received during the wait."""
        cdef int64_t start = now_ns(), working = self.epoch.mark.working
        self.epoch.mark.working = 0     # a death during the wait is not the fault of the task
        self.flush()
        while self.on_the_way(peer) >= self.window and not self.traffic[peer].is_gone:
            self.step(False, start)
        self.epoch.mark.working = working
        return 0

    cdef int send_receipt(self, int peer) except -1:
        """Report how many messages of a rank have been received."""
        self.traffic[peer].reported = self.traffic[peer].received
        return self.send_control(peer, RECEIPT, self.traffic[peer].received, b"")

    cdef int reap(self) except -1:
        """Remove the sends that are complete.

        Open MPI must know of all that are. If it finds one incomplete whose receiver has died, it reports that as
        failed, and ends the process if it then finds that the send was complete.
        """
        cdef int _turn, there = 0
        for _turn in range(1 + self.sends.count // AT_A_TIME):
            MPI_Iprobe(self.rank, UNUSED, self.comm, &there, MPI_STATUS_IGNORE)
        return self.sends.reap()

    def finish_sends(self):
        """Wait until all arrays that were put with ``copy=False`` are sent, and make them writable again.

        Messages are received during the wait.
        """
        cdef int64_t start
        self.flush()
        if self.sends.owned:
            self.reap()
        if self.sends.awaited:
            start = now_ns()
            while self.sends.awaited:
                if self.step(True, start):
                    start = now_ns()
        self.epoch.give_back()

    def finish_copies(self):
        """Wait until the copies that travel in pieces have been received. Messages are received during the wait."""
        cdef int64_t start = now_ns()
        while self.streams.sending:
            if self.step(False, start):
                start = now_ns()

    def serve(self):
        """Handle one message if there is one, regardless of the abort word. Return True if there was one."""
        return bool(self.receive_any())

    cpdef int poll(self) except -1:
        cdef int64_t now
        if self.is_over():
            raise EpochAborted
        if self.shares:
            now = now_ns()
            if now - self.polled_at < (LOOK_LARGE_NS if self.has_transfers() else LOOK_NS):
                return 0
            self.polled_at = now
        return self.receive_any()

    cpdef int drain(self) except -1:
        cdef int count = 0
        while not self.is_over() and self.receive_any():
            count += 1
        return count

    cdef int receive_any(self) except -1:
        """Handle one completed receive, if there is one. Return the number of messages."""
        cdef int index = MPI_UNDEFINED, code
        cdef MPI_Status status
        if self.closed >= 0:
            self.open_again()
        if self.streams.first != NULL:
            self.streams.advance()
            if self.streams.done:
                return self.handle_stream()
        code = self.poll_receives(&index, &status)
        if code != MPI_SUCCESS:
            self.failed(code, index)
        elif index != MPI_UNDEFINED:
            self.handle_received(index, &status)
            return 1
        elif self.num_strangers and self.probe(&index):
            self.peer(index)
        return 0

    cdef inline int poll_receives(self, int* index, MPI_Status* status) noexcept nogil:
        """Set `index` to that of a completed or failed receive, if there is one."""
        cdef int done = 0, code
        if self.receives.count != 1 or tg_is_null(self.receives.requests[0]):
            return MPI_Testany(self.receives.count, self.receives.requests, index, &done, status)
        code = MPI_Test(self.receives.requests, &done, status)
        if done or code != MPI_SUCCESS:
            index[0] = 0
        return code

    cdef int open_again(self) except -1:
        """Open the receive for the next message of a peer.

        This is done before the next poll and not right after a message was read. The answer to it is sent 0.07 us
        earlier.
        """
        cdef int i = self.closed, peer = self.receives.entries[i].peer
        self.closed = -1
        self.check_mpi(MPI_Irecv(self.receives.entries[i].buffer, EAGER_BYTES, MPI_BYTE, peer, MESSAGE, self.comm,
                                 &self.receives.requests[i]), peer)
        return 0

    cdef int step(self, bint sends, int64_t start) except -1:
        """Wait for one event and handle it. Return 1 if it was a message or a completed send.

        `start` is the time when the wait began. Several steps may belong to one wait, which spins only at its
        beginning.
        """
        cdef MPI_Status status
        cdef int outcome, index = -1, code = MPI_SUCCESS
        cdef int64_t idle_ns = self.idle_ns if self.on_idle is not None else -1
        if self.closed >= 0:
            self.open_again()
        with nogil:
            outcome = self.wait(sends, start, idle_ns, &index, &status, &code)
            self.polled_at = now_ns()
        if outcome >= 0:
            self.handle_received(outcome, &status)
            return 1
        if outcome == ABORTED:
            raise EpochAborted
        if outcome == STREAM_DONE:
            return self.handle_stream()
        if outcome == STRANGER:
            self.peer(index)
            return 0
        if outcome == SENT:
            self.sends.remove(index)
            return 1
        if outcome == IDLE:
            on_idle, self.on_idle = self.on_idle, None
            on_idle()
        elif outcome == SIGNALS:
            PyErr_CheckSignals()
        elif outcome == FAILED_SEND and 0 <= index < self.sends.count:
            self.check_mpi(code, self.sends.entries[index].peer)
        else:
            self.failed(code, index)
        return 0

    cdef int wait(self, bint sends, int64_t start, int64_t idle_ns, int* index, MPI_Status* status,
                  int* code) noexcept nogil:
        """Poll the receives, the abort word and, if `sends` is true, the sends, until one of them has an event."""
        cdef int done = 0, at = MPI_UNDEFINED
        cdef int64_t waited = 0, pause
        cdef uint32_t turn = 0
        cdef timespec nap
        while True:
            if self.is_over():
                return ABORTED
            at = MPI_UNDEFINED
            code[0] = self.poll_receives(&at, status)
            if code[0] != MPI_SUCCESS:
                index[0] = at
                return FAILED
            if at != MPI_UNDEFINED:
                return at
            if sends:
                code[0] = MPI_Testany(self.sends.count, self.sends.requests, &at, &done, status)
                if code[0] != MPI_SUCCESS:
                    index[0] = at
                    return FAILED_SEND
                if done and at != MPI_UNDEFINED:
                    index[0] = at
                    return SENT
            if self.num_strangers and self.probe(index):
                return STRANGER
            if self.streams.first != NULL:
                if self.streams.advance():      # the next piece comes soon, and a nap would hold it up
                    start, waited = now_ns(), 0
                if self.streams.done:
                    return STREAM_DONE
            turn += 1
            if waited < self.spin_ns and turn & 15:
                continue
            waited = now_ns() - start
            if 0 <= idle_ns < waited:
                return IDLE
            if waited < self.spin_ns:
                continue
            if waited < self.doze_ns:
                sched_yield()
                continue
            pause = min(waited // 64, <int64_t>1000000)
            nap.tv_sec = 0
            nap.tv_nsec = pause
            nanosleep(&nap, NULL)
            if turn % 64 == 0:
                return SIGNALS

    cdef int failed(self, int code, int index) except -1:
        """Handle the failure of an open receive."""
        if not 0 <= index < self.receives.count:
            raise TransportError(f"MPI: {error_text(code)}")
        self.check_mpi(code, self.receives.entries[index].peer)
        return 0

    # ---- receiving ----

    cdef int post(self, char* memory, int nbytes, int peer, int what, char* buffer, Arriving arriving) except -1:
        cdef MPI_Request request
        if not self.traffic[peer].is_gone and self.check_mpi(
            MPI_Irecv(memory, nbytes, MPI_BYTE, peer, what, self.comm, &request), peer
        ):
            self.receives.add(request, peer, nbytes, buffer, arriving)
        return 0

    cdef int post_payload(self, char* memory, size_t nbytes, bint piecemeal, Arriving arriving) except -1:
        cdef size_t at = 0, most = piece_bytes(nbytes, piecemeal)
        cdef int part
        while at < nbytes:
            part = <int>min(most, nbytes - at)
            self.post(memory + at, part, arriving.source, PAYLOAD, NULL, arriving)
            at += part
        return 0

    def adopt(self, uint32_t generation):
        """Change to a later generation. Messages of older ones are no longer delivered, and their sends not awaited."""
        self.generation = generation
        self.sends.await_none()
        self.streams.forget_times()
        self.pieces = {key: parts for key, parts in self.pieces.items() if key[1] in self.urgent}
        self.reap()

    def deliver_early(self):
        """Deliver the messages of this generation that arrived before `adopt`. Its channels must be connected."""
        for source in list(self.copies):        # copies that follow one whose delivery ended the previous generation
            self.deliver_complete(self.copies[source])
        early, self.later = self.later, []
        for source, generation, kind, more, channel, epoch, memory in early:
            self.dispatch(source, generation, kind, more, channel, epoch, memory)
        for source in list(self.mail):
            self.deliver_complete(self.mail[source])

    cdef int handle_received(self, int i, MPI_Status* status) except -1:
        """Handle a completed receive."""
        cdef int peer = self.receives.entries[i].peer
        cdef Traffic* traffic = &self.traffic[peer]
        traffic.received += 1
        self.read_received(i, status)
        if traffic.received - traffic.reported >= RECEIPTS:
            self.send_receipt(peer)
        return 0

    cdef int handle_stream(self) except -1:
        """Handle a stream that is done. Return 1, as for a message."""
        peer, is_send, owner, code = self.streams.collect()
        if self.check_mpi(code, peer) and not is_send:
            (<Arriving>owner).parts -= 1
            self.deliver_complete(self.queue(peer, COPY, 0))
        return 1

    cdef int read_received(self, int i, MPI_Status* status) except -1:
        cdef int count = 0
        cdef Arriving arriving
        MPI_Get_count(status, MPI_BYTE, &count)
        if self.receives.entries[i].buffer != NULL:
            return self.read_message(i, count)
        if count != self.receives.entries[i].nbytes:
            raise TaskgraphError(f"a payload of rank {self.receives.entries[i].peer} has {count} bytes, but its "
                                 f"header announced {self.receives.entries[i].nbytes}")
        arriving = <Arriving>self.receives.entries[i].arriving
        self.receives.remove(i)
        arriving.parts -= 1
        Py_DECREF(arriving)
        queue = self.queue(arriving.source, arriving.kind, arriving.channel)
        if queue is not None:
            return self.deliver_complete(queue)
        if arriving.parts == 0:
            self.dispatch(arriving.source, arriving.generation, arriving.kind, False, arriving.channel, arriving.epoch,
                          arriving.memory)
        return 0

    cdef object queue(self, int source, int kind, uint64_t channel):
        """Return the queue of a message that must not overtake others, or None."""
        cdef dict queues = self.copies if kind == COPY else self.mail
        if kind != COPY and (kind == CONTROL or not channel >> 63):
            return None
        if source not in queues:
            queues[source] = deque()
        return queues[source]

    cdef bint is_next(self, int source, const Header* header):
        """Return True if a message that has arrived completely can be delivered at once."""
        return header.kind != COPY and (not self.mail or header.kind == CONTROL or not header.channel >> 63
                                        or not self.mail.get(source))

    cdef int deliver_complete(self, object queue) except -1:
        """Deliver the complete messages of a queue, up to the first incomplete one."""
        cdef Arriving first
        while queue:
            first = queue[0]
            if first.parts:
                return 0
            queue.popleft()
            self.dispatch(first.source, first.generation, first.kind, False, first.channel, first.epoch, first.memory)
        return 0

    cdef int dispatch(self, int source, uint32_t generation, int kind, bint more, uint64_t channel, uint64_t epoch,
                      object memory) except -1:
        """Deliver a message if it is urgent or of this generation. Keep it if it is of a later one, else drop it."""
        if kind == CONTROL and channel == RECEIPT:
            self.traffic[source].confirmed = epoch
            return 0
        if generation == self.generation or (kind == CONTROL and channel in self.urgent):
            if kind == COPY:
                self.deliver_copy(source, memory)
            elif kind == CONTROL:
                self.deliver_control(source, more, channel, epoch, memory)
            elif kind == BULK:
                self.handlers.on_control(source, channel, epoch, memory)
            else:
                self.deliver_value(kind, source, channel, epoch, memory)
            return 0
        if generation > self.generation:
            self.later.append((source, generation, kind, more, channel, epoch, memory))
        self.handlers.on_stray(source, generation)
        return 0

    cdef int read_message(self, int i, size_t received) except -1:
        """Read a message from its eager buffer, and deliver it or open the receives for its payload."""
        cdef char* buffer = self.receives.entries[i].buffer
        cdef int peer = self.receives.entries[i].peer
        cdef Header header
        cdef object memory, queue = None
        cdef Arriving arriving = None
        if received >= sizeof(Header) and (<Header*>buffer).kind == BATCH:
            return self.read_batch(i, received)
        try:
            check(<Header*>buffer, received)
            header = (<Header*>buffer)[0]
            memory = self.waiting_buffer(peer, &header)
            if memory is None:
                memory = self.make_memory(&header, buffer)
        except Exception as error:
            raise TaskgraphError(f"a message of rank {peer} cannot be read: {error}") from error
        self.fill(&header, buffer + lead_bytes(&header), memory)
        if not header.flags & INLINE or not self.is_next(peer, &header):
            queue = self.queue(peer, header.kind, header.channel)
        if queue is not None or not header.flags & INLINE:
            arriving = Arriving.__new__(Arriving)
            arriving.generation = header.generation
            arriving.kind = header.kind
            arriving.source = peer
            arriving.channel = header.channel
            arriving.epoch = header.epoch
            arriving.memory = memory
            if queue is not None:
                queue.append(arriving)
            if not header.flags & INLINE:
                self.expect(arriving, &header)
        if not self.traffic[peer].is_gone:  # `expect` may have found that it has died
            self.receives.requests[i] = MPI_REQUEST_NULL
            self.closed = i
        if queue is not None and header.flags & INLINE:
            return self.deliver_complete(queue)
        if arriving is None:
            if header.generation == self.generation and header.kind == ARRAY:
                return self.epoch.deliver(header.channel, header.epoch, memory)
            self.dispatch(peer, header.generation, header.kind, header.flags & MORE, header.channel, header.epoch,
                          memory)
        return 0

    cdef int read_batch(self, int i, size_t received) except -1:
        """Read a message that holds several short values. They are delivered once the buffer is free for the next."""
        cdef char* buffer = self.receives.entries[i].buffer
        cdef int peer = self.receives.entries[i].peer
        cdef size_t at = sizeof(Header), nbytes
        cdef Header* header
        cdef list values = []
        while at < received:
            header = <Header*>(buffer + at)
            nbytes = received - at
            try:
                if nbytes >= sizeof(Header):
                    nbytes = min(nbytes, lead_bytes(header) + header.nbytes)
                check(header, nbytes)
                if not header.flags & INLINE or header.kind not in (ARRAY, OBJECT):
                    raise ValueError("a batch holds something else than a short value")
                memory = self.make_memory(header, <char*>header)
            except Exception as error:
                raise TaskgraphError(f"a message of rank {peer} cannot be read: {error}") from error
            self.fill(header, <char*>header + lead_bytes(header), memory)
            values.append((header.generation, header.kind, header.channel, header.epoch, memory))
            at += padded(nbytes)
        self.receives.requests[i], self.closed = MPI_REQUEST_NULL, i
        for generation, kind, channel, epoch, memory in values:
            self.dispatch(peer, generation, kind, False, channel, epoch, memory)
        return 0

    cdef inline ndarray waiting_buffer(self, int peer, const Header* header):
        """Return the buffer of a task that can take a long array without a copy, or None."""
        if (
            header.nbytes <= PIECEWISE_BYTES or header.kind != ARRAY or header.flags & (FORTRAN | NAMED_DTYPE)
            or not header.channel >> 63 or header.generation != self.generation or not self.is_next(peer, header)
        ):
            return None
        return self.epoch.recipient.buffer_for(header.channel, header.epoch, header.dtype, header.nbytes)

    cdef object make_memory(self, Header* header, char* buffer):
        """Create the memory for a payload: an array, or a list of frames. For a control message, return its bytes."""
        cdef int64_t* shape = <int64_t*>(buffer + sizeof(Header))
        cdef char* meta = buffer + sizeof(Header) + 8 * (header.ndim + header.frames)
        cdef uint32_t i
        cdef ndarray spare
        if header.flags & NUMBER:
            return number(header, buffer + sizeof(Header))
        if header.kind == ARRAY:
            spare = self.epoch.take_spare(header.channel) if header.nbytes <= REUSED_BYTES else None
            if spare is not None and fits(spare, header, shape):
                return spare
            dtype = self.codec.load_dtype(meta[:header.meta]) if header.flags & NAMED_DTYPE else None
            return empty(header, shape, dtype)
        if header.kind == CONTROL:
            return (buffer + lead_bytes(header))[:header.nbytes]
        return [empty_bytes(shape[header.ndim + i]) for i in range(header.frames)]

    cdef int fill(self, Header* header, char* payload, object memory) except -1:
        """Copy the part of the payload that was sent with the header."""
        cdef ndarray array
        if header.flags & NUMBER:
            return 0
        if header.kind == ARRAY:
            memcpy(cnp.PyArray_DATA(<ndarray>memory), payload, head_bytes(header))
        if header.kind in (ARRAY, CONTROL) or not header.flags & INLINE:
            return 0
        for array in <list>memory:
            memcpy(cnp.PyArray_DATA(array), payload, cnp.PyArray_NBYTES(array))
            payload += cnp.PyArray_NBYTES(array)
        return 0

    cdef int expect(self, Arriving arriving, const Header* header) except -1:
        """Open the receives for the rest of a payload, in the order of the sends."""
        cdef ndarray array
        cdef size_t head = head_bytes(header)
        if arriving.kind == ARRAY:
            array = arriving.memory
            return self.post_payload(<char*>cnp.PyArray_DATA(array) + head, header.nbytes - head,
                                     header.flags & PIECEMEAL, arriving)
        if header.flags & STREAMED:
            arriving.parts += 1
            return self.streams.add(arriving.source, False, arriving.memory, arriving)
        cdef int64_t start = now_ns()
        for array in <list>arriving.memory:
            self.post_payload(<char*>cnp.PyArray_DATA(array), cnp.PyArray_NBYTES(array), False, arriving)
        if arriving.kind == COPY:       # MPI fetches a payload at once if its send has begun
            self.storing_ns += now_ns() - start
        return 0

    cdef int deliver_value(self, int kind, int source, uint64_t channel, uint64_t epoch, object memory) except -1:
        if kind == ARRAY:
            return self.epoch.deliver(channel, epoch, memory)
        try:
            value = self.codec.decode(memory)
        except CannotPickle as error:
            inbound = self.epoch.inbound.get(channel)
            id = None if inbound is None else inbound.id
            name = "a channel" if id is None else f"channel {id}"
            raise GraphError(
                f"the object that rank {source} sent over {name} cannot be unpickled: {error}",
                task=None if id is None else id.destination, epoch=epoch, channel=id,
            ) from error.__cause__
        return self.epoch.deliver(channel, epoch, value)

    cdef int deliver_copy(self, int source, object frames) except -1:
        cdef int64_t start = now_ns()
        if self.committer is None or not self.committer.store_copy(source, frames):
            self.handlers.on_copy(source, frames)
        self.storing_ns += now_ns() - start
        return 0

    cdef int deliver_control(self, int source, bint more, uint64_t topic, uint64_t epoch, bytes data) except -1:
        if more:
            self.pieces.setdefault((source, topic), []).append(data)
            return 0
        if self.pieces and (source, topic) in self.pieces:
            data = b"".join([*self.pieces.pop((source, topic)), data])
        if self.committer is None or not self.committer.handle_control(source, topic, data):
            self.handlers.on_control(source, topic, epoch, data)
        return 0

    # ---- the end ----

    def close(self):
        """Cancel all open receives and remove completed sends. Return the number of incomplete sends."""
        self.progress.close()
        self.reap()
        self.receives.withdraw()
        self.closed = -1
        self.peers.clear()
        self.copies.clear()
        self.mail.clear()
        return self.sends.count + self.streams.abandon(-1)

    cdef int remove_peer(self, int peer) except -1:
        """Remove the receives from a peer that has died. Their memory is not freed, because MPI may still use it."""
        cdef int i = 0
        if self.traffic[peer].is_gone:
            return 0
        self.traffic[peer].is_gone = True
        self.lost += self.on_the_way(peer)
        self.window = max((FRAGMENTS - self.lost) // 4, <int64_t>(2 * RECEIPTS))
        self.sends.abandon(peer)
        self.streams.abandon(peer)
        self.forget_stranger(peer)
        if self.closed >= 0 and self.receives.entries[self.closed].peer != peer:
            self.open_again()       # the loop below changes the indices of receives
        self.closed = -1
        while i < self.receives.count:
            if self.receives.entries[i].peer == peer:
                if not tg_is_null(self.receives.requests[i]):
                    MPI_Cancel(&self.receives.requests[i])
                    MPI_Request_free(&self.receives.requests[i])
                self.receives.remove(i)
            else:
                i += 1
        self.copies.pop(peer, None)
        self.mail.pop(peer, None)
        self.handlers.on_lost(peer)
        return 0


cdef inline size_t padded(size_t nbytes) noexcept:
    return (nbytes + 7) & ~<size_t>7


cdef object number(const Header* header, const char* payload):
    """Return the float or int of a message."""
    if header.ndim or header.nbytes != 8 or header.dtype not in (cnp.NPY_DOUBLE, cnp.NPY_INT64):
        raise ValueError("a header announces a number, but describes something else")
    if header.flags & SCALAR:
        return PyArray_Scalar(<void*>payload, cnp.PyArray_DescrFromType(header.dtype), NULL)
    if header.dtype == cnp.NPY_DOUBLE:
        return (<const double*>payload)[0]
    return (<const int64_t*>payload)[0]


cdef size_t piece_bytes(size_t nbytes, bint piecemeal) noexcept nogil:
    """Return the most bytes to send in one message, if the rest of a payload has `nbytes` bytes."""
    cdef size_t most
    if piecemeal:
        most = min(max(nbytes // 8, <size_t>LEAST_PIECE), <size_t>MOST_PIECE)
        return min(max(nbytes // MANY_PIECES, most), <size_t>CHUNK)
    return EAGER_BYTES if nbytes <= PIECEWISE_BYTES else CHUNK


cdef str error_text(int code):
    cdef char[1024] text
    cdef int length = 0
    MPI_Error_string(code, text, &length)
    return text[:length].decode(errors="replace")
