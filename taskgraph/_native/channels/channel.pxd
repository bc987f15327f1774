"""The ends of channels, the processors between them, and the runner of these processors."""

from cpython.ref cimport PyObject
from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.state.generators cimport Stream

cdef class Port:
    """A connection to one other rank. The transport implements it."""
    cpdef int send(self, uint64_t channel, uint64_t epoch, object value, bint copy) except -1
    cdef int send_soon(self, uint64_t channel, uint64_t epoch, object value, bint copy, bint holds_first) except -1
    cdef int send_early(self, uint64_t channel, uint64_t epoch, object value, bint may_hold) except -1

cdef class Pump:
    """Receives messages from other ranks, and sends messages that are not values. The transport implements it."""
    cdef int64_t held_since_ns  # when the oldest value was put that waits for `flush`; 0: none does
    cdef int flush(self) except -1
    cpdef int pump(self) except -1
    cpdef int poll(self) except -1
    cpdef int drain(self) except -1
    cpdef int send_control(self, int peer, uint64_t topic, uint64_t epoch, bytes data) except -1
    cdef int send_bytes(self, int peer, uint64_t topic, uint64_t epoch, const char* data, size_t size) except -1
    cpdef int send_copy(self, int peer, list frames) except -1
    cpdef finish_sends(self)
    cdef int leave(self) except -1
    cdef void enter(self) noexcept

cdef class Recipient:
    """Receives the values for tasks, not channels (`taskgraph.core.tasks.task_messenger`)."""
    cdef int take(self, uint64_t key, uint64_t stamp, object value) except -1
    cdef ndarray buffer_for(self, uint64_t key, uint64_t stamp, int dtype, uint64_t nbytes)

cdef enum:                      # what `InboundChannel.arrived` may contain instead of an epoch
    NONE = -2                   # no value has arrived
    AWAITED = -3                # no value has arrived, and a processor waits for it
    UNLISTED = -4               # `EpochRunner.find` does not find this end

cpdef object own_copy(object value, object codec, ndarray spare=*)
cdef object in_own_order(object value)
cdef uint64_t scrambled(uint64_t word) noexcept

cdef class Fifo:
    cdef list items
    cdef Py_ssize_t first, stop     # the indices of the oldest item, and after the newest

    cdef int push(self, object item) except -1
    cdef object pop(self)
    cdef int clear(self) except -1

cdef inline bint has_items(Fifo fifo) noexcept:
    return fifo.first < fifo.stop

cdef class InboundChannel:
    cdef EpochRunner epoch      # these five are used in each epoch
    cdef Processor processor    # the last that had this channel; None: none yet
    cdef object value
    cdef int64_t arrived        # epoch of the last value, or one of the above
    cdef ndarray spare          # array of the last value, if nothing refers to it any more: the next value may reuse it
    cdef readonly object id
    cdef readonly object task
    cdef readonly object tag
    cdef readonly uint64_t key

    cdef int route(self, way) except -1
    cdef object read(self)
    cdef int drop_value(self) except -1

cdef class OutboundChannel:
    cdef EpochRunner epoch      # these five are used in each epoch
    cdef Processor processor    # the last that had this channel; None: none yet
    cdef Port port              # to the other task; None: it is on this rank
    cdef readonly uint64_t key
    cdef int64_t last_put       # epoch of the last put, -1 before the first
    cdef readonly object id
    cdef readonly object task
    cdef readonly object tag

    cdef int route(self, way) except -1
    cdef bint leaves_rank(self)
    cdef bint may_keep(self, ndarray array) noexcept
    cdef int claim(self) except -1
    cdef int send_now(self, value, bint copy, bint is_ours) except -1
    cdef int defer(self, value, bint copy) except -1
    cdef object with_ordered_items(self, value)
    cdef int check_type(self, value) except -1
    cdef int send(self, value, bint copy) except -1
    cdef object put_error(self, str what)

cdef class Processor:
    cdef readonly int64_t task
    cdef readonly tuple ins
    cdef readonly tuple outs
    cdef public object compute
    cdef readonly int index
    cdef int missing            # the in channels from this index on have their values
    cdef Py_ssize_t task_index  # position of the task on this rank
    cdef int far_outs           # the number of its out channels that lead to other ranks
    cdef frozenset siblings     # those that may share a value with another one; None: there are none
    cdef bint is_routed         # the ports of its out channels are set
    cdef uint64_t balance       # the keys of its in channels minus those of its out channels
    cdef uint64_t fingerprint   # a hash of its index and its channels

cdef struct Place:
    uint64_t key
    PyObject* inbound           # reference borrowed from `EpochRunner.inbound`; NULL: empty

cdef struct TaskGraph:          # the graph of a task
    uint64_t balance            # the sums of its processors
    uint64_t fingerprint
    Py_ssize_t next             # index of the processor to run next, once `EpochRunner` has visited the task

cdef struct Mark:               # the layout is that of `taskgraph.core.system.rank_status`
    int64_t epoch
    int64_t working             # the task whose code runs, plus 1; 0: none
    int64_t entered_ns          # when the epoch was entered, since 1970

cdef class EpochRunner:
    cdef readonly int64_t number
    cdef readonly int64_t entered
    cdef readonly int64_t composed      # `number`, once all tasks have composed that epoch; else -1
    cdef readonly Processor running
    cdef object mistake         # error that has to end the epoch, even if user code has caught it
    cdef unsigned long thread   # the one that runs the processors
    cdef list deferred          # (out channel, value, copy) of the puts that other threads have made in this processor
    cdef int deferring          # the number of threads that are making one
    cdef int forks              # value of the global `forks` when this object was created
    cdef Pump transport
    cdef object codec
    cdef list tasks             # for each task the list of its processors, in order
    cdef public list streams    # for each task its `Stream`; None: the tasks have none
    cdef readonly uint64_t balance      # the sums of all processors: see `taskgraph.core.protocol.commit.Contribution`
    cdef readonly uint64_t fingerprint
    cdef TaskGraph* graphs      # by task
    cdef Py_ssize_t count       # number of processors
    cdef Py_ssize_t finished    # how many of them have run in this epoch
    cdef Py_ssize_t owed        # number of collectives that have begun in this epoch and still need this rank
    cdef Py_ssize_t visited     # number of tasks that have begun to run. `run_until` comes back to those that wait
    cdef Fifo ready             # for each task whose awaited value has arrived, the processor that waited
    cdef bint has_fired         # a processor has run since the last wait
    cdef dict inbound           # key -> InboundChannel, of this graph and of earlier ones
    cdef Place* places          # `inbound` as an open-addressed table: no Python int for a key, saves 0.05 us a message
    cdef uint64_t mask          # size of `places`, a power of two, minus 1
    cdef dict early             # epoch -> key -> value, for values without a channel yet
    cdef public Recipient recipient     # gets the values for tasks, not channels
    cdef public dict spent_ns   # by task, the time of its processors; None: they are not timed
    cdef list lent              # arrays that are read-only until the epoch ends
    cdef object hook            # `taskgraph.trace.hook` at the start of the epoch
    cdef int64_t calling        # the task whose code runs outside a processor; -1: none
    cdef int64_t[::1] marked
    cdef Mark* mark             # other processes read it, even after this one has died
    cdef Mark unread            # used until `mark_in` is called
    cdef int set_caller(self, int64_t task) except -1
    cdef int deliver(self, uint64_t key, int64_t epoch, object value) except -1
    cdef int keep(self, uint64_t key, int64_t epoch, object value) except -1
    cdef int send(self, OutboundChannel outbound, object value, bint copy) except -1
    cpdef begin(self, int64_t number)
    cpdef run(self)
    cdef int add_task(self) except -1
    cdef bint is_connected(self, Processor processor)
    cdef int prepare(self, Processor processor, way) except -1
    cdef int add(self, InboundChannel inbound) except -1
    cdef int remove(self, InboundChannel inbound) except -1
    cdef int index(self) except -1
    cdef void place(self, InboundChannel inbound) noexcept
    cdef InboundChannel find(self, uint64_t key)
    cdef ndarray take_spare(self, uint64_t key)
    cdef int run_until(self, Py_ssize_t stop) except -1
    cdef int go_on(self, Py_ssize_t index) except -1
    cdef bint has_values(self, Processor processor)
    cdef int fire(self, Processor processor) except -1
    cdef int send_deferred(self, Processor processor) except -1
    cdef int lend(self, object value) except -1
    cpdef give_back(self)
