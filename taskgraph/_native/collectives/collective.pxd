"""The ends of collective channels, and what the work of a rank between them has in common for all kinds."""

from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.channels.channel cimport InboundChannel, OutboundChannel, Port
from taskgraph._native.channels.graph_runner cimport GraphRunner, Relay

cdef enum Hold:         # what this rank may do with a value
    OWNED               # anything
    SHARED              # read it until the epoch ends
    BORROWED            # read it until `put` returns

cdef enum Purpose:      # of a key
    IN_END = 1
    OUT_END = 2
    PART = 3
    PIECE = 4
    REPEAT = 5
    INSTANCE = 6

cdef uint64_t key_of(uint64_t collective, Purpose purpose, uint64_t number) noexcept

cdef class Collective:
    cdef GraphRunner runner
    cdef object id
    cdef uint64_t key           # from which those of its messages are made
    cdef int64_t due            # with a delay, the epoch in which the result is read; else 0
    cdef object way
    cdef object function        # of the user, or Python's max or min; else None
    cdef bint leaves_rank       # another rank takes part
    cdef list spares            # short arrays that it may use again, up to `num_spares`
    cdef Py_ssize_t num_spares
    cdef object __weakref__
    cdef int give(self, task, object value, bint copy) except -1
    cdef int transmit(self, Port port, uint64_t key, object value) except -1
    cdef object own(self, object value, Hold hold)
    cdef int keep_spare(self, object value) except -1
    cdef ndarray take_spare(self)
    cdef int deliver(self, object value, Hold hold, list keys) except -1

cdef class Conversation(Relay):
    cdef Collective collective
    cdef object process         # the name of this rank
    cdef object work            # the generator; None: there is none
    cdef uint64_t awaited       # the key of the message that it needs
    cdef bint is_owed           # it keeps this rank within the epoch
    cdef object again           # makes the generator of the next epoch; None: that begins with a put
    cdef int begin(self, work) except -1
    cdef int await_first(self, again) except -1
    cdef int resume(self, object value) except -1
    cdef uint64_t key_of(self, sender, tuple label) except? 0

cdef class CollectiveChannel:
    cdef readonly object id
    cdef readonly InboundChannel inbound        # None: the task does not get the result
    cdef readonly OutboundChannel outbound      # None: it gives no value
