"""The transport: the messages that one rank sends to others and receives from them over MPI.

This module receives, waits and notices deaths. Its base class turns values into MPI messages (`mpi_sender`).

MPI keeps the order of messages between two ranks, so a payload needs no id: the receiver posts the receive for it after
it has read the header. For each peer one receive for headers is always open when this rank polls. The header contains
the generation, by which `taskgraph.core.protocol.messages.fate` decides. A message of a generation that is over is
received and dropped, so that the request of the sender completes. A message of a later one is kept until this rank
adopts that generation.

Payloads complete in any order. This does not matter for values of channels, which are identified by channel and epoch.
But a copy of a snapshot may be a change of the one before, and a task receives values from another task in the order in
which they were sent (`core.tasks.task_messenger`). So these two kinds wait until those before them are complete.

Rule 1: a buffer stays alive until its request is complete. `requests` keeps it.
Rule 2: a send to a dead rank may never complete. Nothing waits for a send of an older generation.
Rule 3: every wait polls the abort word and every open receive, without the GIL.
Rule 4: if ranks share a core, an MPI poll that finds nothing gives the core to another rank, which may keep it for a
millisecond. So a rank that has work polls only from time to time.
Rule 5: only one thread at a time may use an `MpiTransport`.
Rule 6: a rank has few messages on the way to another one. Open MPI stores messages for a rank of the same machine in
fragments, 512 for each sender. Those for a rank that dies never come back, and without free ones the sender can send to
nobody. So the receiver reports how many MPI messages it has received, and those beyond a *window* join the `backlog`,
whatever they belong to. To bound its memory, a sender that is so far ahead also waits before its next value.
"""

from cpython.exc cimport PyErr_CheckSignals
from cpython.ref cimport Py_DECREF
from libc.limits cimport INT_MAX
from libc.stdint cimport int64_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy
cimport numpy as cnp
from numpy cimport ndarray
from posix.time cimport nanosleep, timespec

from taskgraph._native.channels.channel cimport EpochRunner, Port
from taskgraph._native.clock cimport now_ns
from taskgraph._native.commits.committer cimport Committer
from taskgraph._native.memory.message cimport (
    ARRAY, BATCH, BLOCKS, BULK, CONTROL, COPY, FORTRAN, INLINE, MORE, NAMED_DTYPE, NUMBER, OBJECT, PIECEMEAL, SCALAR,
    STREAMED, check, empty, empty_bytes, fits, head_bytes, Header, lead_bytes,
)
from taskgraph._native.transport.mpi_sender cimport (
    MESSAGE, PAYLOAD, MpiSender, Traffic, error_text, padded, piece_bytes,
)
from taskgraph._native.transport.mpih cimport (
    MPI_BYTE, MPI_REQUEST_NULL, MPI_STATUS_IGNORE, MPI_SUCCESS, MPI_UNDEFINED, TG_PROC_FAILED, MPI_Cancel,
    MPI_Error_class, MPI_Get_count, MPI_Iprobe, MPI_Irecv, MPI_Request, MPI_Request_free, MPI_Status, tg_is_null,
    tg_test, tg_test_any,
)
from taskgraph._native.transport.progress cimport Progress
from taskgraph._native.transport.requests cimport Arriving, Receives
from taskgraph._native.thresholds cimport EAGER_BYTES, FRAGMENTS, PIECEWISE_BYTES, RECEIPTS, REUSED_BYTES, took

from collections import deque

from taskgraph.core.protocol.messages import Fate, fate
from taskgraph.errors import CannotPickle, EpochAborted, GraphError, ProtocolFault, TransportError

cnp.import_array()

cdef extern from "numpy/arrayobject.h":
    object PyArray_Scalar(void* data, cnp.dtype dtype, void* base)

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef uint64_t RECEIPT = ~0ULL   # topic of the control message that says how many messages have arrived (rule 6)

cdef enum:
    PROBED = 4                  # how many ranks without an open receive a wait probes after each poll
    POLLS_WITH_GIL = 16
    POLLS_PER_CLOCK = 16        # a spinning wait reads the clock once in this many polls
    NAPS_PER_SIGNAL_CHECK = 64
    LONGEST_NAP_NS = 1000000
    # Time between two polls while this rank has work and shares its core (rule 4). The second one applies while a
    # large message is in transit, which may move only within calls of MPI.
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
    BACKLOG_MOVED = -9


cdef class Peer(Port):
    """The connection to one other rank."""
    cdef MpiTransport transport
    cdef readonly int rank

    cpdef int send(self, uint64_t channel, uint64_t epoch, object value, bint copy) except -1:
        if self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)
        return self.transport.send_value(self.rank, channel, epoch, value, copy)

    cdef int send_soon(self, uint64_t channel, uint64_t epoch, object value, bint copy, bint holds_first) except -1:
        cdef Traffic* traffic = &self.transport.traffic[self.rank]
        if self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)

        # Equal counters mean that this peer has already been sent a value since the last flush, so more may follow.
        self.transport.may_hold = holds_first or traffic.flushes == self.transport.flushes
        traffic.flushes = self.transport.flushes
        try:
            return self.transport.send_value(self.rank, channel, epoch, value, copy)
        finally:
            self.transport.may_hold = False

    cdef int send_early(self, uint64_t channel, uint64_t epoch, object value, bint may_hold) except -1:
        # The receiver of a value with a delay may not open its receive before the epoch in which the value is due, and
        # it may need this rank to get there. Waiting for its receipt would then be a deadlock. So its values join
        # the backlog until a first receipt has shown that it listens.
        cdef bint listens = self.transport.traffic[self.rank].confirmed > 0
        if listens and self.transport.on_the_way(self.rank) >= self.transport.window:
            self.transport.wait_for_receipt(self.rank)
        self.transport.may_hold, self.transport.is_early = may_hold, True
        try:
            return self.transport.send_value(self.rank, channel, epoch, value, False)
        finally:
            self.transport.may_hold = self.transport.is_early = False


cdef class MpiTransport(MpiSender):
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
        Converts objects to buffers and dtypes to bytes, and back (`taskgraph.core.tasks.codec.Codec`).
    handlers
        ``on_control(source, topic, epoch, data)`` is called for every control message of this generation,
        ``on_copy(source, frames)`` for every copy of a snapshot, and ``on_stray(source, generation)`` for every
        message that is dropped or kept for its generation. ``on_lost(rank)`` is called when MPI reports
        that a peer has died, and ``on_broken(rank, error)`` when it reports another error. The rank is then no longer a
        peer. ``on_blocks(source)`` returns the arrays into which a message of `send_blocks` is received.
    spin_s, doze_s : float
        A wait polls without a pause for `spin_s` seconds, then yields the processor between polls. After `doze_s`
        seconds it sleeps between polls. If `spin_s` is zero, ranks share cores.
    idle_s : float
        `on_idle` is called when a wait has lasted for `idle_s` seconds.
    allows_thread : bool
        Whether a second thread may call MPI while this one does not.
    """
    cdef object handlers
    cdef public object urgent   # topics of control messages that are delivered in every generation
    cdef bint has_left          # this rank has left its generation, which the abort word may not show yet
    cdef Committer committer    # gets control messages and copies first; may be None
    cdef dict peers
    cdef int64_t lost           # messages that were on the way to ranks that have died
    cdef Progress progress
    cdef int64_t storing_ns     # time spent on copies that other ranks have sent, apart from that of `streams`
    # waits
    cdef int64_t[::1] word_view
    cdef volatile int64_t* word     # other threads and processes write it, so each poll has to read it again
    cdef public object on_idle
    cdef int64_t spin_ns, doze_ns, idle_ns
    cdef int64_t polled_at      # time of the last poll
    # receives
    cdef Receives receives
    cdef int closed             # index of the receive to open again before the next poll; -1: none
    cdef object later           # messages of later generations, in the order received
    cdef int* strangers         # ranks that may send, but have no open receive yet: see `listen`
    cdef int num_strangers
    cdef int next_stranger      # index of the one to probe next
    cdef dict pieces            # (rank, topic) -> the received parts of an incomplete control message
    cdef dict copies            # rank -> deque of the copies from it that are not delivered
    cdef dict mail              # rank -> deque of the values for tasks, not channels, that are not delivered

    def __cinit__(self):
        self.receives = Receives()
        self.closed = -1

    def __init__(self, uintptr_t comm, int64_t[::1] word not None, EpochRunner epoch not None, codec, handlers,
                 double spin_s, double doze_s, double idle_s=0.02, bint allows_thread=True):
        self.spin_ns = <int64_t>(spin_s * 1e9)
        MpiSender.__init__(self, comm, epoch, codec, self.spin_ns == 0)
        self.size_window()
        self.progress = Progress(self.sends, self.receives, self.streams, self.backlog, allows_thread)
        self.handlers = handlers
        self.word_view = word
        self.word = &word[0]
        self.doze_ns = <int64_t>(doze_s * 1e9)
        self.idle_ns = <int64_t>(idle_s * 1e9)
        self.urgent = frozenset()
        self.peers, self.pieces, self.copies, self.mail, self.later = {}, {}, {}, {}, deque()
        epoch.attach(self)

    def __dealloc__(self):
        free(self.strangers)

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
        """Whether a long value is on its way to this rank.

        Those of older generations do not count. If the host of their sender has fallen silent, MPI reports no error,
        and their receives stay open forever.
        """
        cdef int i
        for i in range(self.receives.count):
            if self.receives.entries[i].arriving != NULL:
                if (<Arriving>self.receives.entries[i].arriving).generation >= self.generation:
                    return True
        return False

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

            # Each peer has a receive of its own. Under ULFM, the death of any rank interrupts a receive from
            # MPI_ANY_SOURCE, whereas this one fails only if its own peer dies, and so tells us who that was.
            # https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/request/req_ft.c
            self.post(buffer, EAGER_BYTES, rank, MESSAGE, buffer, None)
            self.peers[rank] = peer
            self.forget_stranger(rank)
        return peer

    def listen(self, ranks):
        """Receive messages from these ranks too, but open no receive before the first one comes.

        Each open receive makes every poll slower. So these ranks are *strangers* at first: a wait probes a few of them
        after each poll, and makes a peer of one that has sent something.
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
        """Probe the next few strangers. Return True, and set `rank`, if one of them has sent a message or has died."""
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

    def send_bulk(self, int peer, uint64_t topic, list frames not None):
        """Send buffers to the worker on another rank, from their own memory. They must not change any more.

        Later messages may overtake them. This may wait for the receiver, and receives messages meanwhile.
        """
        if self.on_the_way(peer) >= self.window:
            self.wait_for_receipt(peer)
        self.send_frames(peer, BULK, topic, 0, frames)

    cdef int leave(self) except -1:
        return self.progress.leave() if self.has_transfers() else 0

    cdef inline bint has_transfers(self) noexcept:
        return self.sends.owned or self.receives.payloads or self.streams.first != NULL or self.backlog.first != NULL

    cdef void enter(self) noexcept:
        self.progress.enter()

    # ---- waiting ----

    cdef inline bint is_over(self) noexcept nogil:
        """Return True if the generation of this rank is over."""
        return self.word[0] < 0 or self.word[0] > <int64_t>self.generation

    cdef inline bint is_current(self, uint32_t generation) noexcept:
        """Return True if `fate` would deliver a message of a generation now. Calling it would take too long."""
        return generation == self.generation and not (self.has_left or self.is_over())

    cpdef int pump(self) except -1:
        cdef int _turn
        cdef int64_t start
        self.flush()    # the message that we wait for may be the answer to a value that is still held

        # Releasing the GIL and taking it back costs as much as a message, so the first polls keep it. A longer wait has
        # to release it, or the sidecar thread could not run and report the death of the rank that we are waiting for.
        for _turn in range(POLLS_WITH_GIL):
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

    cdef void size_window(self) noexcept:
        """Give each rank a share of the fragments that dead ranks have left."""
        # The window has to stay above `RECEIPTS`, or a sender would wait for a receipt that is not due yet.
        self.window = max((FRAGMENTS - self.lost) // 4, <int64_t>(2 * RECEIPTS))
        self.backlog.most_open = <int>(self.window // 2)

    cdef inline bint advance_backlog(self) noexcept nogil:
        """Return True if `handle_backlog` has work."""
        if self.backlog.first == NULL:
            return False
        self.backlog.advance()
        return self.backlog.done != NULL or self.backlog.code != MPI_SUCCESS

    cdef int handle_backlog(self) except -1:
        """Handle the deferred messages that have arrived or failed. Return 1, as for a message."""
        self.backlog.collect()
        self.check_mpi(self.backlog.code, self.backlog.failed_peer)
        return 1

    cdef int wait_for_receipt(self, int peer) except -1:
        """Wait until fewer messages are on the way to a rank. Messages are received during the wait."""
        cdef int64_t start = now_ns(), working = self.epoch.mark.working

        # We may be inside a task's `put`. If the rank is killed now, the death must not count against that task
        # (`taskgraph.core.protocol.failover.poisoned`).
        self.epoch.mark.working = 0
        took("full window")
        self.flush()

        # Keep receiving: two ranks that have filled each other's window would otherwise both wait forever.
        while self.on_the_way(peer) >= self.window and not self.traffic[peer].is_gone:
            if self.step(False, start):
                start = now_ns()
        self.epoch.mark.working = working
        return 0

    cdef int send_receipt(self, int peer) except -1:
        """Report how many messages of a rank have been received.

        It gets through when the window is full, because the backlog moves without receipts.
        """
        self.traffic[peer].reported = self.traffic[peer].received
        return self.send_control(peer, RECEIPT, self.traffic[peer].received, b"")

    def finish_sends(self):
        """Wait until all arrays that were put with ``copy=False`` are sent, and make them writable again.

        Messages are received during the wait.
        """
        cdef int64_t start
        self.flush()
        if self.sends.owned:
            self.reap()
        if self.sends.awaited or self.backlog.awaited:
            start = now_ns()
            while self.sends.awaited or self.backlog.awaited:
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
        """Handle one message if there is one, regardless of the abort word. Return True if there was one.

        Between two generations the abort word stays set, but a rank that has lost etcd can only learn through a message
        that the job has ended or has gone on without it.
        """
        return bool(self.receive_any())

    cpdef int poll(self) except -1:
        cdef int64_t now
        if self.is_over():
            raise EpochAborted
        if self.shares_core:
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
        if self.advance_backlog():
            return self.handle_backlog()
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

        # In Open MPI, MPI_Test checks its request again after it has polled the network, while MPI_Testany leaves that
        # to the next call. With a single peer, MPI_Test therefore finds a message one call earlier. It cannot be used
        # for a null request, which it reports as complete.
        # https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/request/req_test.c#L91
        if self.receives.count != 1 or tg_is_null(self.receives.requests[0]):
            return tg_test_any(self.receives.count, self.receives.requests, index, &done, status)
        code = tg_test(self.receives.requests, &done, status)
        if done or code != MPI_SUCCESS:
            index[0] = 0
        return code

    cdef int open_again(self) except -1:
        """Open the receive for the next message of a peer.

        This is put off until the next poll. If it were done right after a message was read, the answer to that message
        would leave 0.07 us later.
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
        if outcome == BACKLOG_MOVED:
            return self.handle_backlog()
        if outcome == STRANGER:
            self.peer(index)
            return 0
        if outcome == SENT:
            self.sends.remove(index)
            return 1
        if outcome == IDLE:
            # Cleared before the call, so that the callback can set itself again.
            on_idle, self.on_idle = self.on_idle, None
            on_idle()
        elif outcome == SIGNALS:
            # Python runs signal handlers between bytecodes, and this wait executes none. Without this call, Ctrl-C
            # could not interrupt it.
            # https://docs.python.org/3.9/library/signal.html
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

        # A blocking call such as MPI_Waitany is no option. MPI does not notice a host that has gone silent, and only
        # the abort word ends a wait for one of its ranks.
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
                code[0] = tg_test_any(self.sends.count, self.sends.requests, &at, &done, status)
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
            if self.advance_backlog():
                return BACKLOG_MOVED

            # Nothing has happened, so back off in three stages: spin, then yield the core, then sleep. A nap lasts 1/64
            # of the time waited so far, which keeps the added latency a small part of the wait.
            turn += 1
            if waited < self.spin_ns and turn % POLLS_PER_CLOCK != 0:
                continue
            waited = now_ns() - start
            if idle_ns >= 0 and waited > idle_ns:
                return IDLE
            if waited < self.spin_ns:
                continue
            if waited < self.doze_ns:
                sched_yield()
                continue
            pause = min(waited // 64, <int64_t>LONGEST_NAP_NS)
            nap.tv_sec = 0
            nap.tv_nsec = pause
            nanosleep(&nap, NULL)
            if turn % NAPS_PER_SIGNAL_CHECK == 0:
                return SIGNALS

    cdef int failed(self, int code, int index) except -1:
        """Handle the failure of an open receive."""
        if not 0 <= index < self.receives.count:
            raise TransportError(f"MPI: {error_text(code)}")
        self.check_mpi(code, self.receives.entries[index].peer)
        return 0

    # ---- receiving ----

    cdef int post(self, char* memory, int nbytes, int peer, int tag, char* buffer, Arriving arriving) except -1:
        cdef MPI_Request request
        if self.traffic[peer].is_gone:
            return 0
        if self.check_mpi(MPI_Irecv(memory, nbytes, MPI_BYTE, peer, tag, self.comm, &request), peer):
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

    def end_generation(self):
        """Leave the current generation. Its messages are dropped from now on, unless they are urgent."""
        self.has_left = True
        self.flush()    # or a batch would mix the values of two generations

    def adopt(self, uint32_t generation):
        """Change to a later generation. The sends of older ones are no longer awaited, and their memory may change."""
        self.generation, self.has_left = generation, False
        self.sends.await_none()
        self.backlog.await_none()
        self.streams.discard_before(generation)

        # The rest of a half-received control message will be dropped as old, and its first parts must not be joined to
        # the next message of that topic. The rest of an urgent message is still delivered.
        self.pieces = {(rank, topic): parts for (rank, topic), parts in self.pieces.items() if topic in self.urgent}
        self.reap()

    def deliver_early(self):
        """Deliver the messages of this generation that arrived before `adopt`. Its channels must be connected."""
        # Delivering a copy may have raised EpochAborted and left complete copies in its queue. No further receive has
        # to complete for them, so nothing else would deliver them.
        for source in list(self.copies):
            self.deliver_complete(self.copies[source])

        # If a handler raises an error, the rest has to stay: it may belong to a still later generation.
        for _turn in range(len(self.later)):
            source, generation, kind, more, channel, epoch, memory = self.later.popleft()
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

        # Payloads are matched by their order alone. MPI accepts a message that is shorter than its receive, so without
        # this check a mismatch would deliver uninitialized memory.
        if count != self.receives.entries[i].nbytes:
            raise ProtocolFault(f"a payload of rank {self.receives.entries[i].peer} has {count} bytes, but its "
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
        if kind != COPY and (kind == CONTROL or not is_for_task(channel)):
            return None
        if source not in queues:
            queues[source] = deque()
        return queues[source]

    cdef bint is_next(self, int source, const Header* header):
        """Return True if a message that has arrived completely can be delivered at once."""
        if header.kind == COPY:
            return False
        if not self.mail or header.kind == CONTROL or not is_for_task(header.channel):
            return True
        return not self.mail.get(source)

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
        """Deliver, keep or drop a message that has arrived completely."""
        # Receipts count the messages of all generations. If an old one were dropped, the window might never open again.
        if kind == CONTROL and channel == RECEIPT:
            self.traffic[source].confirmed = epoch
            return 0
        if self.is_current(generation) or (kind == CONTROL and channel in self.urgent):
            if kind == COPY:
                if channel != BLOCKS:
                    self.deliver_copy(source, memory)
            elif kind == CONTROL:
                self.deliver_control(source, more, channel, epoch, memory)
            elif kind == BULK:
                self.handlers.on_control(source, channel, epoch, memory)
            else:
                self.deliver_value(kind, source, channel, epoch, memory)
            return 0

        # Ranks adopt a decision at different times. A faster one does not send its message a second time, so dropping
        # it would leave this rank waiting forever once it has caught up.
        if fate(self.generation, generation, self.has_left or self.is_over()) is Fate.KEEP:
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
            if header.kind == COPY and header.channel == BLOCKS:
                memory = self.memory_for_blocks(peer, &header, buffer)
            else:
                memory = self.waiting_buffer(peer, &header)
            if memory is None:
                memory = self.make_memory(&header, buffer)
        except Exception as error:
            raise ProtocolFault(f"a message of rank {peer} cannot be read: {error}") from error
        self.fill(&header, buffer + lead_bytes(&header), memory)

        # Unless the message can be delivered right now, remember it. The receives for its payload are opened even if
        # its generation is over: otherwise that payload would be matched with the next header of this peer.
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

        # Mark the receive for reopening before anything is delivered. A handler may raise EpochAborted, or wait for
        # further messages, and this peer has to be heard in both cases. If `expect` has found the peer dead, its
        # receives are removed and `i` is no longer valid.
        if not self.traffic[peer].is_gone:
            self.receives.requests[i] = MPI_REQUEST_NULL
            self.closed = i

        if queue is not None and header.flags & INLINE:
            return self.deliver_complete(queue)
        if arriving is None:
            if header.kind == ARRAY and self.is_current(header.generation):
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
                    raise ValueError("a batch holds something other than a short value")
                memory = self.make_memory(header, <char*>header)
            except Exception as error:
                raise ProtocolFault(f"a message of rank {peer} cannot be read: {error}") from error
            self.fill(header, <char*>header + lead_bytes(header), memory)
            values.append((header.generation, header.kind, header.channel, header.epoch, memory))
            at += padded(nbytes)
        self.receives.requests[i], self.closed = MPI_REQUEST_NULL, i
        for generation, kind, channel, epoch, memory in values:
            self.dispatch(peer, generation, kind, False, channel, epoch, memory)
        return 0

    cdef inline ndarray waiting_buffer(self, int peer, const Header* header):
        """Return the buffer of a task that can take a long array without a copy, or None."""
        if header.nbytes <= PIECEWISE_BYTES or header.kind != ARRAY or header.flags & (FORTRAN | NAMED_DTYPE):
            return None
        if not is_for_task(header.channel):
            return None

        # This is the user's memory. A message that will be dropped must not overwrite it, and neither must one that
        # would overtake an earlier message, for which the buffer may be meant.
        if not self.is_current(header.generation) or not self.is_next(peer, header):
            return None
        return self.epoch.recipient.buffer_for(header.channel, header.epoch, header.dtype, header.nbytes)

    cdef list memory_for_blocks(self, int peer, const Header* header, const char* buffer):
        """Return the arrays that the worker provides for the blocks of a long copy, or None."""
        cdef const int64_t* sizes = <const int64_t*>(buffer + sizeof(Header)) + header.ndim
        cdef list arrays = self.handlers.on_blocks(peer) if self.is_current(header.generation) else None
        cdef ndarray array
        cdef uint32_t i
        if arrays is not None:
            if [cnp.PyArray_NBYTES(array) for array in arrays] != [sizes[i] for i in range(header.frames)]:
                raise ValueError("the blocks of a copy differ from those that were announced")
        return arrays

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
            return self.streams.add(arriving.source, False, arriving.memory, arriving, arriving.generation)
        cdef int64_t start = now_ns()
        for array in <list>arriving.memory:
            self.post_payload(<char*>cnp.PyArray_DATA(array), cnp.PyArray_NBYTES(array), False, arriving)

        # If the send has already begun, MPI may fetch the payload within MPI_Irecv. That time belongs to the cost of
        # snapshots, by which they are paced.
        if arriving.kind == COPY:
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

    def release_backlog(self):
        """Hand all deferred messages to MPI, because the job has finished and nothing will advance them any more."""
        self.backlog.most_open = INT_MAX
        self.backlog.advance()

    def abandon(self):
        """End the progress thread, and leave the open requests to MPI. `close` might wait for a rank that is gone."""
        self.progress.close()

    def close(self):
        """Cancel all open receives and remove completed sends. Return the number of incomplete sends."""
        # The progress thread reads the arrays of requests, so it has to end before they change.
        self.progress.close()
        self.reap(False)
        self.backlog.advance()
        self.receives.withdraw()
        self.closed = -1
        self.peers.clear()
        self.copies.clear()
        self.mail.clear()
        return self.sends.count + self.streams.abandon(-1) + self.backlog.abandon(-1)

    # ---- peers that are gone ----

    cdef int peer_failed(self, int peer, int code) except -1:
        cdef int error_class = 0
        self.sends.abandon(peer)
        if self.traffic[peer].is_gone:
            return 0
        self.remove_peer(peer)
        MPI_Error_class(code, &error_class)
        if error_class == TG_PROC_FAILED:
            self.handlers.on_lost(peer)
        else:
            self.handlers.on_broken(peer, error_text(code))
        return 0

    def remove_peer(self, int peer):
        """Stop exchanging messages with a rank that has died. The sends that MPI still has keep their memory.

        The memory of its receives is never freed, because MPI may still use it.
        """
        cdef int i = 0
        if self.traffic[peer].is_gone:
            return
        self.traffic[peer].is_gone = True

        # The fragments of unconfirmed messages may be lost for good (rule 6), so the window shrinks with what is left.
        self.lost += min(self.on_the_way(peer), self.window + self.backlog.most_open)
        self.size_window()

        self.backlog.abandon(peer)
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


cdef inline bint is_for_task(uint64_t channel) noexcept:
    """Return True if a key is the address of a task (`core.tasks.task_messenger`). Channel keys have 63 bits."""
    return channel >> 63


cdef object number(const Header* header, const char* payload):
    """Return the float or int of a message."""
    if header.ndim or header.nbytes != 8 or header.dtype not in (cnp.NPY_DOUBLE, cnp.NPY_INT64):
        raise ValueError("a header announces a number, but describes something else")
    if header.flags & SCALAR:
        return PyArray_Scalar(<void*>payload, cnp.PyArray_DescrFromType(header.dtype), NULL)
    if header.dtype == cnp.NPY_DOUBLE:
        return (<const double*>payload)[0]
    return (<const int64_t*>payload)[0]
