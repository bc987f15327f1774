"""The mailboxes of a rank's tasks, and the router that fills them."""

from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.channels.channel cimport EpochRunner, Port, Pump, Recipient

cdef enum:                      # the contexts of a communicator, counted from its first one
    VALUES = 0
    COLLECTIVES = 1
    SYNCHRONOUS = 2             # values whose sender waits for an acknowledgment
    ACKNOWLEDGMENTS = 3
    CONTEXTS = 4

cdef class TaskMessage:
    """A value that one task has sent to another."""
    cdef readonly int source
    cdef readonly int context
    cdef readonly int tag
    cdef readonly object value

cdef class Receive:
    """An open receive. It fits values of one communicator, and of one source and tag unless these are negative."""
    cdef int context
    cdef int source
    cdef int tag
    cdef bint leaves            # it only looks: the value stays in the mailbox
    cdef TaskMessage message          # the value that has arrived for it, or None
    cdef bint fits(self, TaskMessage message)

cdef class Mailbox:
    cdef readonly int id
    cdef bint live
    cdef long thread            # the one that has made it live
    cdef object owner
    cdef MessageRouter router
    cdef list unread            # messages that fit no open receive, the oldest first
    cdef dict receives          # number -> open Receive, the oldest first
    cdef Receive awaited        # the receive that the task waits for, or None
    cdef ndarray offered        # the buffer for its value (rule 6), or None
    cdef ndarray filling        # the buffer into which a value is on its way, or None
    cdef public bint may_offer
    cdef object alternatives    # numbers of the open receives of which the task waits for any, or None
    cdef object communicators   # an integer with a bit for each communicator of the task
    cdef int64_t numbered       # number of receives that `expect` has opened
    cdef int64_t nbytes         # size of the unread arrays
    cdef int64_t limit          # number of unread messages from which on senders have to wait
    cdef set waiting            # tasks that have been asked to wait
    cdef public int64_t steps
    cdef public int64_t balance
    cdef int64_t most_bytes(self) noexcept
    cdef int restrain(self, int source) except -1
    cdef int tell_senders(self) except -1
    cdef list having_values(self, list numbers)
    cdef bint is_usable(self) noexcept
    cdef bint may_begin_step(self) except -1
    cdef int take(self, TaskMessage message) except -1
    cdef int note_woken(self) except -1
    cdef int acknowledge(self, TaskMessage message) except -1
    cdef TaskMessage found(self, Receive receive, bint take)
    cdef ndarray buffer_for(self, TaskMessage coming, int dtype, uint64_t nbytes)
    cdef int wait_for(self, Receive receive, ndarray into=*) except -1
    cpdef expect(self, int context, int source, int tag)
    cpdef TaskMessage wait(self, number, ndarray into=*)
    cpdef TaskMessage receive(self, int context, int source, int tag, ndarray into=*)
    cpdef int send(self, int destination, int context, int tag, object value, bint copy=*) except -1

cdef class MessageRouter(Recipient):
    cdef EpochRunner epoch
    cdef object codec
    cdef Pump transport         # None: this rank is the only one
    cdef object route           # function that returns the port to a task, or None for a task of this rank
    cdef list ports             # by task; `route` has not been asked yet where it is Ellipsis
    cdef dict boxes             # task -> Mailbox, while the tasks run
    cdef Mailbox only           # the only mailbox, or None if there are several
    cdef list early             # (key, stamp, value) of values that arrive while no task runs
    cdef list for_scheduler     # messages for the scheduler
    cdef list owed              # (task, message) of synchronous values that need an acknowledgment
    cdef readonly set full      # tasks that shall get no more values for now
    cdef readonly list woken
    cdef readonly int64_t sent
    cdef readonly int64_t received
    cdef public bint is_direct
    cdef int64_t step_until     # up to this time tasks may begin steps without asking the scheduler
    cdef int64_t looked_at      # when a task last looked for messages before a step
    cdef bint receive_directly(self) except -1
    cpdef bint wait_briefly(self) except -1
    cdef int pump(self) except -1
    cdef int look_around(self) except -1
    cdef int send(self, int source, int destination, int context, int tag, object value, bint copy) except -1
    cdef int transmit(self, int source, int destination, int context, int tag, object value, bint copy) except -1
    cdef int send_acknowledgments(self) except -1
    cdef int put(self, TaskMessage message, int destination) except -1
