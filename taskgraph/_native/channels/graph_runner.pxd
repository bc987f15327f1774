"""The runner of a graph's processors."""

from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.channels.channel cimport EpochRunner, Fifo, OutboundChannel, Port, Processor

cdef enum:
    RECENT_RELAYS = 64

cdef class Relay:
    """Takes a value of another rank that is for no processor: a part of a collective."""
    cdef object __weakref__
    cdef int64_t due            # the epoch with which its values are stamped; 0: the current one
    cdef int take(self, object value) except -1
    cdef ndarray take_spare(self)

cdef class GraphRunner(EpochRunner):
    cdef dict relays            # key -> weak reference to a Relay: a collective lives as long as a task remembers it
    cdef Py_ssize_t relay_room  # the dead references are removed when `relays` has more entries
    cdef list recent            # by the lowest bits of its key, a relay that `relay_of` has found, or None
    cdef uint64_t recent_keys[RECENT_RELAYS]
    cdef bint has_relays
    cdef Fifo arrivals          # (relay, value), to be taken between two processors
    cdef public bint has_delays
    cdef dict owed_later        # epoch -> what `owed` is at its start
    # short values that share a message
    cdef int64_t far_outs       # the number of out channels to other ranks, in all graphs of this generation
    cdef int far_puts           # the number of puts of the running processor into such
    # the order of work
    cdef bint is_coarse         # the processors of the last epoch were long enough for their order to matter
    cdef bint is_composed       # all tasks have composed this epoch
    cdef int64_t busy_ns        # time in this epoch without its waits
    cdef dict orders            # fingerprint -> (priorities, positions)
    cdef list priorities        # by task and index; None: the tasks run one after the other
    cdef list positions         # by priority, the position of the task
    cdef list heap              # the priorities of the processors that have their values
    # one array for several channels
    cdef ndarray fanned         # it waits for more channels; None: none does
    cdef dict fan_keys          # Port -> the keys of these channels
    cdef int fan_puts           # number of puts of the running processor into channels that may share a value
    cdef dict aliases           # (key, epoch) -> the other channels that get the array of this one

    cdef int add_relay(self, uint64_t key, Relay relay) except -1
    cdef int remove_relay(self, uint64_t key) except -1
    cdef Relay relay_of(self, uint64_t key)
    cdef int owe(self, int64_t due, Py_ssize_t count) except -1
    cdef int take_arrivals(self) except -1
    cdef int choose_order(self) except -1
    cdef int run_in_order(self) except -1
    cdef int offer(self, Py_ssize_t position) except -1
    cdef void enter_transport(self) noexcept
    cdef int leave_transport(self) except -1
    cdef int count_far_put(self, Processor processor) except -1
    cdef int send_value(self, OutboundChannel outbound, object value, bint copy) except -1
    cdef int send_soon(self, Port port, uint64_t key, object value, bint copy) except -1
    cdef int fan_out(self, OutboundChannel outbound, object value, bint copy) except -1
    cdef int send_fanned(self) except -1
