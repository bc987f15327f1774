"""Moves large values while the main thread computes.

Over TCP, and on most other networks, MPI moves a large message only within its calls. So a value that is put before a
long computation would arrive after it. A thread without the GIL therefore polls the open transfers, but only while the
main thread is in a processor that has lasted for a millisecond. Shorter ones pay for two atomic operations.

Rule: one thread at a time uses the transport. The other thread advances the `Streams` and the `Backlog`, and receives
headers (`read_ahead`). Of other requests it only asks for the state. It delivers nothing. The processor may call MPI
meanwhile, so the thread needs `MPI_THREAD_MULTIPLE`, and a network that allows it (`core.system.mpi_threads`).
"""

cimport cython
from posix.time cimport nanosleep, timespec

from taskgraph._native.clock cimport now_ns

import threading

cdef extern from *:
    """
    #include <sched.h>
    static inline int tg_exchange(int* word, int expected, int wanted) {
        return __atomic_compare_exchange_n(word, &expected, wanted, 0, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE);
    }
    #define tg_load(word) __atomic_load_n(word, __ATOMIC_ACQUIRE)
    #define tg_store(word, value) __atomic_store_n(word, value, __ATOMIC_RELEASE)
    """
    bint exchange "tg_exchange"(int* word, int expected, int wanted) nogil
    int64_t load "tg_load"(int64_t* word) nogil
    int load_state "tg_load"(int* word) nogil
    bint load_flag "tg_load"(bint* word) nogil
    void store "tg_store"(int64_t* word, int64_t value) nogil
    int sched_yield() nogil

cdef enum:
    MAIN = 0
    NOBODY = 1
    POLLER = 2

cdef enum:
    POLL_NS = 100000            # between two polls of a transfer
    LOOK_NS = 1000000           # between two looks at the main thread
    IDLE_NS = 10000000          # the same, once no transfer has needed this thread for `PATIENCE` looks
    PATIENCE = 1000
    BURST_NS = 200000           # after a poll that has moved data, the thread polls for so long without a nap
    WORK_NS = 3000              # such a poll takes so much longer than twice the fastest one
    EAGER_POLLS = 200           # a transfer that takes more waits for a busy rank, and gets a poll with each look


@cython.final
cdef class Progress:
    """Polls the requests of a transport. Its thread starts with the first processor that may need it."""

    def __init__(self, Sends sends not None, ReadAhead ahead not None, Streams streams not None,
                 Backlog backlog not None, bint is_possible):
        self.sends, self.ahead, self.streams, self.backlog = sends, ahead, streams, backlog
        self.is_possible, self.fastest_ns = is_possible, LOOK_NS

    cdef int leave(self) except -1:
        """Leave MPI to the thread, until `enter`."""
        if not self.is_possible:
            return 0
        if self.thread is None:
            self.thread = threading.Thread(target=self._run_thread, name="taskgraph-progress", daemon=True)
            self.thread.start()
        store(&self.leaves, self.leaves + 1)
        self.is_away = exchange(&self.state, MAIN, NOBODY)
        return 0

    cdef void enter(self) noexcept:
        """Take MPI back. This waits for at most one poll."""
        while self.is_away and not exchange(&self.state, NOBODY, MAIN):
            store(&self.leaves, self.leaves + 1)    # this ends a burst
            sched_yield()
        self.is_away = False

    def close(self):
        """End the thread."""
        self.is_possible, self.is_closing = False, True
        if self.thread is not None:
            self.thread.join(1.0)

    def _run_thread(self):
        with nogil:
            self.run()

    cdef void run(self) noexcept nogil:
        cdef int64_t seen = 0, leaves, quiet = 0, polls = 0
        cdef timespec nap = timespec(0, LOOK_NS)
        cdef bint was_idle
        while not load_flag(&self.is_closing):
            nanosleep(&nap, NULL)
            leaves, quiet, was_idle = load(&self.leaves), quiet + 1, nap.tv_nsec == IDLE_NS
            nap.tv_nsec = LOOK_NS if quiet < PATIENCE else IDLE_NS
            if leaves != seen:
                # Each look interrupts the main thread if no core is free. So only work for this thread renews its
                # patience, and not a value that the main thread has gone on to transfer itself.
                seen, polls = leaves, 0
                if was_idle and load_state(&self.state) == NOBODY:
                    nap.tv_nsec = LOOK_NS
                continue
            if self.burst(leaves):
                quiet = polls = 0
            if self.is_waiting:
                quiet, polls = 0, polls + 1
                nap.tv_nsec = POLL_NS if polls < EAGER_POLLS else LOOK_NS

    cdef bint burst(self, int64_t leaves) noexcept nogil:
        """Poll for as long as data moves and the main thread stays in its processor. Return True if any has moved.

        A nap after each poll would throttle a transfer, and polls without naps would take half of a shared core for as
        long as the other rank is busy. MPI does not tell how far a message has come. But a poll that copies data takes
        several times as long as one that finds nothing.
        """
        cdef int64_t began, ended, until = 0
        cdef bint has_moved
        self.is_waiting = False
        while load(&self.leaves) == leaves and exchange(&self.state, NOBODY, POLLER):
            began = now_ns()
            has_moved = self.ahead.advance() | self.streams.advance() | self.backlog.advance()
            self.is_waiting = self.is_needed()
            exchange(&self.state, POLLER, NOBODY)

            ended = now_ns()
            if self.is_waiting:
                self.fastest_ns = min(self.fastest_ns, ended - began)
            if has_moved or self.is_waiting and ended - began > 2 * self.fastest_ns + WORK_NS:
                until = ended + BURST_NS
            elif ended > until or not self.is_waiting:
                break
        return until != 0

    cdef bint is_needed(self) noexcept nogil:
        """Return True if a transfer of this generation needs further polls. Older ones may never be complete."""
        return (self.streams.are_open() or self.backlog.are_open() or self.sends.need_polls()
                or self.ahead.receives.need_polls(self.generation))
