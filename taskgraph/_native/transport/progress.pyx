"""Moves large values while the main thread computes.

Over TCP, and on most other networks, MPI moves a large message only within its calls. So a value that is put before a
long computation would arrive after it. A thread without the GIL therefore polls the open transfers, but only while the
main thread is in a processor that has lasted for a millisecond. Shorter ones pay for two atomic operations.

Rule: one thread at a time calls MPI, which is all that `MPI_THREAD_SERIALIZED` allows. The other thread advances
the `Streams` and the `Backlog`. Of other requests it only asks for the state: it completes none, and changes nothing of
the transport. Some networks allow no second thread at all (`taskgraph.core.system.mpi_threads`).
"""

cimport cython
from posix.time cimport nanosleep, timespec

from taskgraph._native.transport.mpih cimport MPI_STATUS_IGNORE, MPI_Request, MPI_Request_get_status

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
    EAGER_POLLS = 200           # a transfer that takes more waits for a busy rank, and gets a poll with each look


@cython.final
cdef class Progress:
    """Polls the requests of a transport. Its thread starts when a processor first leaves a large value behind."""

    def __init__(self, Sends sends not None, Receives receives not None, Streams streams not None,
                 Backlog backlog not None, bint is_possible):
        self.sends, self.receives, self.streams, self.backlog = sends, receives, streams, backlog
        self.is_possible = is_possible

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
        cdef int64_t seen = 0, done = 0, leaves, quiet = 0, polls = 0
        cdef timespec nap = timespec(0, LOOK_NS)
        while not load_flag(&self.is_closing):
            nanosleep(&nap, NULL)
            leaves, quiet = load(&self.leaves), quiet + 1
            nap.tv_nsec = LOOK_NS if quiet < PATIENCE else IDLE_NS
            if leaves != seen:
                # Each look interrupts the main thread if no core is free. So only work for this thread renews its
                # patience, and not a value that the main thread has gone on to transfer itself.
                seen, polls = leaves, 0
                if load_state(&self.state) == NOBODY:
                    nap.tv_nsec = LOOK_NS
            elif leaves != done and exchange(&self.state, NOBODY, POLLER):
                if self.streams.advance() | self.backlog.advance():
                    quiet = polls = 0
                if not (self.streams.are_open() or self.backlog.are_open()) and self.poll():
                    done = leaves
                else:
                    quiet, polls = 0, polls + 1
                    nap.tv_nsec = POLL_NS if polls < EAGER_POLLS else LOOK_NS
                exchange(&self.state, POLLER, NOBODY)

    cdef bint poll(self) noexcept nogil:
        """Let MPI make progress. Return True if all large transfers are complete."""
        cdef int i
        for i in range(self.sends.count):
            if self.sends.entries[i].owner != NULL and not is_complete(self.sends.requests[i]):
                return False
        for i in range(self.receives.count):
            if self.receives.entries[i].buffer == NULL and not is_complete(self.receives.requests[i]):
                return False
        return True


cdef inline bint is_complete(MPI_Request request) noexcept nogil:
    """Return True unless a request is still on its way. The main thread finds an error when it tests the request."""
    cdef int done = 1
    MPI_Request_get_status(request, &done, MPI_STATUS_IGNORE)
    return done
