"""Values that tasks send to each other without channels.

Each task has a mailbox. The router of a rank sends values to other ranks, and distributes those that arrive. The
address of a value takes the place of a channel's key and epoch in a message (`taskgraph.core.tasks.task_messenger`).

Rule 1: a value goes to the oldest open receive that it fits. If there is none, it stays in the mailbox.
Rule 2: a task receives the values of another task in the order in which they were sent.
Rule 3: only the task that runs calls its mailbox.
Rule 4: a task with many unread values asks their senders to wait, by a message to their scheduler. They continue when
it has read half of them, or when no task of the job could run otherwise.
Rule 5: a synchronous value is acknowledged when a receive takes it. The transport cannot send while it delivers, so the
router sends acknowledgments afterwards, before it returns.
Rule 6: a long array goes straight into the buffer of a receive only while the task waits in that receive, and is alone
in its process. The task must have made the buffer itself: after a failure the rest of the array may still arrive.
"""

cimport cython
from cpython.dict cimport PyDict_Next
from cpython.pycapsule cimport PyCapsule_GetPointer
from cpython.pythread cimport PyThread_get_thread_ident
from cpython.ref cimport PyObject
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport strncmp
cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.channels.channel cimport EpochRunner, Port, Pump, Recipient, own_copy
from taskgraph._native.clock cimport now_ns
from taskgraph._native.memory.memory_handler cimport PyDataMem_Handler
from taskgraph._native.memory.message cimport is_plain
from taskgraph._native.thresholds cimport MAILBOX_BYTES, MAILBOX_VALUES, PIECEWISE_BYTES, took

from taskgraph.errors import EpochAborted, ProtocolFault, UsageError

cnp.import_array()

cdef extern from "numpy/arrayobject.h":
    PyObject* PyArray_HANDLER(ndarray array)

cdef enum:                      # as in `taskgraph.core.tasks.task_messenger`
    CONTEXT_AT = 48
    SOURCE_AT = 24
    TAG_AT = 32
    TASK_MASK = (1 << 24) - 1
    CONTEXT_MASK = (1 << 15) - 1   # also the context of messages to schedulers

cdef enum:
    BETWEEN = 64                # sends between two polls
    LOOK_NS = 20000             # between two looks for messages before a step
    BRIEF_NS = 100000           # about the time that it takes to let another task run
    FULL = 100                  # tags of messages to schedulers; those below belong to `loops.run.scheduler`
    HAS_ROOM = 101

cdef uint64_t MAIL = 1ULL << 63
cdef uint64_t EPOCH_MASK = (1ULL << 32) - 1


@cython.final
@cython.freelist(64)
cdef class TaskMessage:

    def __init__(self, int source, int context, int tag, object value):
        self.source, self.context, self.tag, self.value = source, context, tag, value

    def __reduce__(self):
        return TaskMessage, (self.source, self.context, self.tag, self.value)


cdef inline TaskMessage new_message(int source, int context, int tag, object value):
    cdef TaskMessage message = TaskMessage.__new__(TaskMessage)
    message.source, message.context, message.tag, message.value = source, context, tag, value
    return message


@cython.final
@cython.freelist(16)
cdef class Receive:

    cdef bint fits(self, TaskMessage message):
        return (
            context_to_match(message) == self.context
            and (self.source < 0 or message.source == self.source)
            and (self.tag < 0 or message.tag == self.tag)
        )


cdef inline bint is_synchronous(TaskMessage message):
    return message.context % CONTEXTS == SYNCHRONOUS


cdef inline int context_to_match(TaskMessage message):
    """Return the context of the receives that a message fits."""
    return message.context - SYNCHRONOUS if is_synchronous(message) else message.context


cdef inline int64_t size(TaskMessage message):
    return cnp.PyArray_NBYTES(<ndarray>message.value) if type(message.value) is ndarray else 0


cdef bint is_made_by_task(ndarray array) except -1:
    """Return whether the memory of an array comes from one of the allocators that the threads of tasks have."""
    cdef PyDataMem_Handler* handler
    while cnp.PyArray_BASE(array) != NULL and type(<object>cnp.PyArray_BASE(array)) is ndarray:
        array = <ndarray>cnp.PyArray_BASE(array)
    if not cnp.PyArray_CHKFLAGS(array, cnp.NPY_ARRAY_OWNDATA) or PyArray_HANDLER(array) == NULL:
        return False
    handler = <PyDataMem_Handler*>PyCapsule_GetPointer(<object>PyArray_HANDLER(array), b"mem_handler")
    return strncmp(handler.name, b"taskgraph", 9) == 0


cdef inline Receive new_receive(int context, int source, int tag):
    cdef Receive receive = Receive.__new__(Receive)
    receive.context, receive.source, receive.tag = context, source, tag
    return receive


@cython.final
cdef class Mailbox:
    """The values that have arrived for a task, and its open receives.

    Parameters
    ----------
    id : int
        Number of the task.
    owner
        ``owner.wait()`` runs other tasks, or waits for messages, until the awaited value may have arrived.
        ``owner.look()`` receives messages without waiting, and lets other tasks run. ``owner.before_send(task)``
        handles messages to the scheduler, and waits if the task shall get no more values. ``owner.interrupted(error)``
        is called before an error of the transport is raised in the task.

    Attributes
    ----------
    is_live : bool
        Whether the task may use the mailbox directly, and this is its thread. The owner sets it, in this thread. The
        mailbox itself does not check it.
    steps : int
        Number of steps that the task has begun, without the first step of each loop.
    balance : int
        Number of values that the task has sent, less those that have arrived for it.
    may_offer : bool
        Whether all arrays that the task makes end with it (rule 6).
    """

    def __init__(self, int id, owner):
        self.id = id
        self.owner = owner
        self.unread = []
        self.receives = {}
        self.waiting = set()
        self.limit = MAILBOX_VALUES
        self.communicators = 1

    @property
    def is_live(self):
        return self.is_usable()

    @is_live.setter
    def is_live(self, bint live):
        self.live = live
        self.thread = PyThread_get_thread_ident()

    cdef bint is_usable(self) noexcept:
        return self.live and self.thread == PyThread_get_thread_ident()

    cdef bint may_begin_step(self) except -1:
        """Return whether the task may begin its next step without asking the scheduler."""
        cdef MessageRouter router = self.router
        cdef int64_t now = now_ns()
        if now >= router.step_until or not self.is_usable():
            return False
        if now - router.looked_at >= LOOK_NS:
            try:
                router.look_around()
            except BaseException as error:
                self.owner.interrupted(error)
                raise
            router.looked_at = now
        if router.for_scheduler:
            return False
        self.steps += 1
        return True

    @property
    def state(self):
        """Everything that the mailbox contains, for a snapshot."""
        cdef Receive receive
        opened = []
        for number, one in self.receives.items():
            receive = one
            opened.append((number, receive.context, receive.source, receive.tag, receive.message))
        return list(self.unread), opened, self.numbered, self.communicators

    @state.setter
    def state(self, state):
        cdef Receive receive
        unread, opened, self.numbered, self.communicators = state
        self.unread = list(unread)
        self.nbytes = sum([size(message) for message in self.unread])
        self.receives = {}
        for number, context, source, tag, message in opened:
            receive = new_receive(context, source, tag)
            receive.message = message
            self.receives[number] = receive

    def restore(self, state, int64_t balance):
        """Take on the `state` and the `balance` of a snapshot. The unread values come after those that it has."""
        arrived = self.unread
        self.state, self.balance = state, balance
        for message in arrived:
            self.take(message)

    @property
    def in_flight(self):
        """The number of values that the task has sent, less those that it has read. None if a receive is open."""
        return None if self.receives else self.balance + len(self.unread)

    # ---- for the router ----

    cdef int take(self, TaskMessage message) except -1:
        """Give a value to the oldest open receive that it fits, or keep it."""
        cdef PyObject* one
        cdef Py_ssize_t at = 0
        cdef Receive receive
        self.balance -= 1
        if self.filling is not None and message.value is self.filling:
            if self.offered is not self.filling:        # Ctrl-C has ended the wait
                message.value = self.filling.copy()
            self.filling = None
        while PyDict_Next(self.receives, &at, NULL, &one):
            receive = <Receive>one
            if receive.message is None and receive.fits(message):
                receive.message = message
                if self.alternatives is not None:
                    self.awaited.message = message
                if self.awaited is not None and self.awaited.message is message:
                    self.note_woken()
                return self.acknowledge(message)
        receive = self.awaited
        if receive is not None and receive.message is None and receive.fits(message):
            receive.message = message
            self.note_woken()
            if not receive.leaves:
                return self.acknowledge(message)
        self.unread.append(message)
        self.nbytes += size(message)
        if len(self.unread) >= self.limit or self.nbytes >= self.most_bytes():
            self.restrain(message.source)
        return 0

    cdef ndarray buffer_for(self, TaskMessage coming, int dtype, uint64_t nbytes):
        """Return the buffer that a value will end in, if that is certain and allowed (rule 6). Otherwise None."""
        cdef ndarray into = self.offered
        cdef Receive receive
        if into is None or self.filling is not None or not self.may_offer:
            return None
        for receive in [*self.receives.values(), self.awaited]:
            if receive.message is None and receive.fits(coming):
                break
        else:
            return None
        if (
            receive is not self.awaited or type(into) is not ndarray or not cnp.PyArray_ISCARRAY(into)
            or cnp.PyArray_TYPE(into) != dtype or <uint64_t>cnp.PyArray_NBYTES(into) != nbytes
            or not is_made_by_task(into)
        ):
            return None
        receive.source = coming.source      # no other value may take its place
        self.filling = into
        took("array received in place")
        return into

    cdef int note_woken(self) except -1:
        if self.router.only is None:
            self.router.woken.append(self.id)
        return 0

    cdef int acknowledge(self, TaskMessage message) except -1:
        """Note that a receive has taken a value. Return whether its sender waits for that."""
        if not is_synchronous(message):
            return False
        self.router.owed.append((self.id, message))
        self.balance += 1
        return True

    cdef int64_t most_bytes(self) noexcept:
        """Return the size of the unread arrays that fill this mailbox. It grows with `limit`."""
        return <int64_t>MAILBOX_BYTES * (self.limit // MAILBOX_VALUES)

    cdef int restrain(self, int source) except -1:
        """Ask a task to wait."""
        if source not in self.waiting:
            took("full mailbox")
            self.waiting.add(source)
            self.router.transmit(self.id, source, CONTEXT_MASK, FULL, b"", True)
        return 0

    cdef int tell_senders(self) except -1:
        """Send acknowledgments. Let the tasks continue that wait, if half of the values have been read."""
        try:
            self.router.send_acknowledgments()
            if 2 * len(self.unread) <= self.limit and 2 * self.nbytes <= self.most_bytes():
                waiting, self.waiting = self.waiting, set()
                for source in waiting:
                    self.router.tell_scheduler(self.id, source, HAS_ROOM, b"")
        except (EpochAborted, ProtocolFault) as error:
            self.owner.interrupted(error)
            raise
        return 0

    @property
    def has_news(self):
        """Whether the task waits for nothing, or what it waits for has arrived."""
        return self.awaited is None or self.awaited.message is not None

    @property
    def awaits(self):
        """Source and tag of each value that would end the wait of the task. Negative ones stand for any."""
        cdef Receive receive
        awaited = [self.awaited] if self.alternatives is None else [self.receives[one] for one in self.alternatives]
        return [(receive.source, receive.tag) for receive in awaited if receive is not None]

    @property
    def num_unread(self):
        """The number of values that have arrived, and that the task has not taken."""
        return len(self.unread) + len(self.having_values(list(self.receives)))

    @property
    def unread_collective(self):
        """The oldest message of a collective that the task has not received, or None."""
        cdef TaskMessage message
        for message in self.unread:
            if message.context % CONTEXTS == COLLECTIVES:
                return message
        return None

    # ---- numbers for communicators ----

    def used_contexts(self):
        """Return a bit for each communicator that the task has. One that was freed counts while it has messages."""
        cdef TaskMessage message
        cdef Receive receive
        used = self.communicators
        awaited = {receive.context for receive in self.receives.values()}
        for context in awaited | {message.context for message in self.unread}:
            used |= 1 << context // <int>CONTEXTS
        return used

    def allocate_context(self, used):
        """Return the context for a new communicator, given the `used_contexts` of all its tasks together."""
        lowest_free = ~used & (used + 1)
        context = (lowest_free.bit_length() - 1) * <int>CONTEXTS
        if context + <int>CONTEXTS > <int>CONTEXT_MASK:
            raise UsageError(
                f"a task cannot have more than {context // <int>CONTEXTS} communicators: call Free on those that it "
                "no longer needs"
            )
        self.communicators |= lowest_free
        return context

    def free_context(self, context):
        """Let a later communicator have the context of this one."""
        self.communicators &= ~(1 << context // <int>CONTEXTS)

    # ---- for the task ----

    cpdef int send(self, int destination, int context, int tag, object value, bint copy=False) except -1:
        """Send a value to a task. The task may change it as soon as this returns.

        Parameters
        ----------
        copy
            False: the memory of a large array is sent itself, and this waits until it has left. Messages are received
            during the wait.
        """
        if self.router.for_scheduler or self.router.full:
            self.owner.before_send(destination)
        try:
            self.router.send(self.id, destination, context, tag, value, copy)
        except (EpochAborted, ProtocolFault) as error:
            self.owner.interrupted(error)
            raise
        self.balance += 1
        return 0

    def send_synchronously(self, int destination, int context, int tag, value):
        """Send a value. Return the number of an open receive that completes when the other task has received it."""
        self.send(destination, context + SYNCHRONOUS, tag, value)
        return self.expect(context + ACKNOWLEDGMENTS, destination, tag)

    cpdef TaskMessage receive(self, int context, int source, int tag, ndarray into=None):
        """Wait for the next value that fits, and return it. If that is `into` itself, it has been filled."""
        cdef Receive receive = new_receive(context, source, tag)
        receive.message = self.found(receive, True)
        if receive.message is None:
            self.wait_for(receive, into)
        return receive.message

    cdef TaskMessage found(self, Receive receive, bint take):
        """Return the oldest value in the mailbox that fits, or None."""
        cdef Py_ssize_t at
        cdef TaskMessage message
        for at in range(len(self.unread)):
            message = <TaskMessage>self.unread[at]
            if receive.fits(message):
                if take:
                    del self.unread[at]
                    self.nbytes -= size(message)
                    if self.acknowledge(message) or self.waiting:
                        self.tell_senders()
                return message
        return None

    cdef int wait_for(self, Receive receive, ndarray into=None) except -1:
        cdef bint has_received
        self.awaited, self.offered = receive, into
        try:
            while receive.message is None:
                try:
                    has_received = self.router.receive_directly()
                except BaseException as error:
                    self.owner.interrupted(error)
                    raise
                if not has_received:
                    self.owner.wait()
        finally:                                        # the task may catch Ctrl-C, and go on
            self.awaited = self.alternatives = self.offered = None
        return 0

    cpdef expect(self, int context, int source, int tag):
        """Open a receive for the next value that fits. Return its number."""
        cdef Receive receive = new_receive(context, source, tag)
        receive.message = self.found(receive, True)
        self.numbered += 1
        self.receives[self.numbered] = receive
        return self.numbered

    cpdef TaskMessage wait(self, number, ndarray into=None):
        """Wait for the value of an open receive, and return it, like `receive`. This closes the receive."""
        cdef Receive receive = self.receives[number]
        if receive.message is None:
            self.wait_for(receive, into)
        del self.receives[number]
        return receive.message

    def arrived(self, list numbers, bint wait):
        """Return those of some open receives whose values have arrived. `wait` waits until there is one."""
        cdef list found = self.having_values(numbers)
        if not wait and len(found) < len(numbers):
            self.owner.look()
            return self.having_values(numbers)
        while wait and not found:
            self.alternatives = numbers
            self.wait_for(new_receive(-1, -1, -1))      # nothing fits it: `take` ends the wait
            found = self.having_values(numbers)
        return found

    cdef list having_values(self, list numbers):
        return [number for number in numbers if (<Receive>self.receives[number]).message is not None]

    def peek(self, number):
        """Return the value of an open receive, or None, and leave the receive open."""
        self.arrived([number], False)
        return (<Receive>self.receives[number]).message

    def cancel(self, number):
        """Close an open receive and return True, or return False if its value has arrived."""
        if (<Receive>self.receives[number]).message is not None:
            return False
        del self.receives[number]
        return True

    def look(self, int context, int source, int tag, bint wait):
        """Return the next value that fits, or None, and leave it in the mailbox. `wait` waits for one."""
        cdef Receive receive = new_receive(context, source, tag)
        receive.message = self.found(receive, False)
        if receive.message is None and wait:
            receive.leaves = True
            self.wait_for(receive)
        elif receive.message is None:
            self.owner.look()
            receive.message = self.found(receive, False)
        return receive.message


cdef class MessageRouter(Recipient):
    """Sends the values of a rank's tasks, and distributes those that arrive.

    Attributes
    ----------
    sent, received : int
        Number of values sent to and received from other ranks since `open`.
    is_direct : bool
        Whether a task that waits may receive messages itself, and need not ask its owner.
    full : set of int
        The tasks that shall get no more values for now.
    woken : list of int
        The tasks whose wait a value has ended, if the rank has several. Their scheduler removes them.
    """

    def __init__(self, EpochRunner epoch not None, codec, Pump transport):
        self.epoch, self.codec, self.transport = epoch, codec, transport
        self.boxes, self.woken = {}, []
        self.early, self.for_scheduler, self.owed, self.ports, self.full = [], [], [], [], set()
        epoch.recipient = self

    def redirect(self, int tasks, route):
        """Enter a generation. `route` returns the port to a task, or None if it is on this rank."""
        self.ports = [...] * tasks
        self.route = route
        self.shut()
        self.early = []

    def open(self, boxes):
        """Begin to distribute the values of the current epoch among these mailboxes."""
        cdef Mailbox box
        self.boxes = {}
        for box in boxes:
            self.boxes[box.id] = box
            box.router = self
            box.waiting.clear()
        self.only = boxes[0] if len(boxes) == 1 else None
        self.sent = self.received = 0
        early, self.early = self.early, []
        for key, stamp, value in early:
            self.take(key, stamp, value)
        self.send_acknowledgments()

    def shut(self):
        """Keep the values that arrive from now on until the next epoch."""
        self.boxes = {}
        self.only = None
        self.for_scheduler, self.owed = [], []
        self.full.clear()
        self.is_direct = False
        self.step_until = 0

    def let_steps_begin(self, double seconds):
        """Let tasks begin steps without asking the scheduler, for some time and as long as it gets no message.

        0: from now on they have to ask.
        """
        self.step_until = now_ns() + <int64_t>(1e9 * seconds)

    @property
    def copying_s(self):
        """Time that this rank has spent so far on the copies of snapshots that others have sent, in seconds."""
        return 0.0 if self.transport is None else self.transport.copying_ns / 1e9

    def make_room(self):
        """Let all senders continue, because no task of the job can run otherwise. They may send twice as much."""
        cdef Mailbox box
        self.full.clear()
        for box in self.boxes.values():
            if box.waiting:
                box.limit *= 2
                box.waiting.clear()

    cdef int send(self, int source, int destination, int context, int tag, object value, bint copy) except -1:
        if context != CONTEXT_MASK and self.sent % BETWEEN == BETWEEN - 1 and self.ports[destination] is not None:
            self.look_around()
        self.transmit(source, destination, context, tag, value, copy)
        return self.send_acknowledgments()

    cdef int send_acknowledgments(self) except -1:
        cdef TaskMessage message
        while self.owed:
            task, message = self.owed.pop(0)
            self.transmit(task, message.source, context_to_match(message) + ACKNOWLEDGMENTS, message.tag, 0, True)
        return 0

    cdef int transmit(self, int source, int destination, int context, int tag, object value, bint copy) except -1:
        cdef uint64_t key = MAIL | <uint64_t>context << CONTEXT_AT | <uint64_t>source << SOURCE_AT | destination
        cdef uint64_t stamp = <uint64_t>tag << TAG_AT | <uint64_t>self.epoch.number
        cdef object port = self.ports[destination]
        cdef bint lends
        if port is ...:
            port = self.ports[destination] = self.route(destination)
        if port is None:
            self.put(new_message(source, context, tag, own_copy(value, self.codec)), destination)
            return 0
        lends = (
            not copy and type(value) is ndarray and cnp.PyArray_NBYTES(<ndarray>value) > PIECEWISE_BYTES
            and is_plain(<ndarray>value)
        )
        (<Port>port).send(key, stamp, value, not lends)
        self.sent += context != CONTEXT_MASK    # only now: the program may catch the error of a value without a pickle
        if lends:
            task = self.epoch.calling
            self.epoch.set_caller(-1)
            self.transport.finish_sends()
            self.epoch.set_caller(task)
        return 0

    cdef int look_around(self) except -1:
        """Receive messages without waiting. Raises EpochAborted."""
        if self.transport is not None and self.transport.poll():
            self.transport.drain()      # unlike `poll`, it does not raise EpochAborted
        return self.send_acknowledgments()

    def tell_scheduler(self, int source, int destination, int tag, bytes data):
        """Send bytes to the scheduler of the rank that runs task `destination`."""
        self.send(source, destination, CONTEXT_MASK, tag, data, True)

    cdef int take(self, uint64_t key, uint64_t stamp, object value) except -1:
        """Take in a value that has arrived from another rank."""
        cdef uint64_t number = stamp & EPOCH_MASK
        cdef TaskMessage message
        if number != <uint64_t>self.epoch.number or not self.boxes:
            if self.epoch.number < 0 or number >= <uint64_t>self.epoch.number:
                self.early.append((key, stamp, value))
            return 0
        message = new_message(key >> SOURCE_AT & TASK_MASK, key >> CONTEXT_AT & CONTEXT_MASK, stamp >> TAG_AT, value)
        if message.context != CONTEXT_MASK:
            self.received += 1
        return self.put(message, key & TASK_MASK)

    cdef ndarray buffer_for(self, uint64_t key, uint64_t stamp, int dtype, uint64_t nbytes):
        cdef TaskMessage coming
        if self.only is None or self.only.offered is None or stamp & EPOCH_MASK != <uint64_t>self.epoch.number:
            return None
        coming = new_message(key >> SOURCE_AT & TASK_MASK, key >> CONTEXT_AT & CONTEXT_MASK, stamp >> TAG_AT, None)
        return self.only.buffer_for(coming, dtype, nbytes)

    cdef int put(self, TaskMessage message, int destination) except -1:
        if message.context == CONTEXT_MASK:
            self.for_scheduler.append(message)
        elif self.only is not None:
            self.only.take(message)
        else:
            (<Mailbox>self.boxes[destination]).take(message)
        return 0

    cdef int pump(self) except -1:
        cdef int64_t task = self.epoch.calling
        self.epoch.set_caller(-1)     # a death during the wait is not the fault of the task
        self.transport.pump()           # a rank without others never waits
        self.epoch.set_caller(task)
        return self.send_acknowledgments()

    cdef bint receive_directly(self) except -1:
        """Wait for messages and return True, or return False if the scheduler has to decide what happens next."""
        if self.for_scheduler:
            return False
        if self.is_direct:
            self.pump()
            return True
        # A boundary has been announced. The steps until then may have many more messages.
        return self.only is not None and self.transport is not None and self.wait_briefly()

    def wait(self):
        """Wait until a message arrives or `on_idle` is called. Raises EpochAborted.

        Return at once if there are messages for the scheduler. They may have arrived while a task sent or received
        values, after the scheduler had last asked for them. A rank that waits for more would never reply to a probe.
        """
        if not self.for_scheduler:
            self.pump()

    cpdef bint wait_briefly(self) except -1:
        """Wait for a message, but not longer than it takes to let another task run. Return whether one has come."""
        cdef int64_t end = now_ns() + BRIEF_NS
        while now_ns() < end:
            if self.transport.drain():
                self.send_acknowledgments()
                return True
        return False

    def poll(self):
        """Receive messages without waiting. Return whether the scheduler has messages. Raises EpochAborted."""
        self.look_around()
        return len(self.for_scheduler) > 0

    def take_scheduler_messages(self):
        """Return the messages for the scheduler that have arrived since the last call."""
        cdef TaskMessage message
        messages, self.for_scheduler = self.for_scheduler, []
        for message in messages:
            if message.tag == FULL:
                self.full.add(message.source)
            elif message.tag == HAS_ROOM:
                self.full.discard(message.source)
        return [message for message in messages if message.tag < FULL]
