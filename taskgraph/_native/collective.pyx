"""The ends of collective channels in a task, and what the work of a rank between them has in common for all kinds.

`tree_collective` has that work for reductions, gathers and broadcasts, and `exchange` for exchanges and scatters.

All tasks of the rank share a result. Each that wants its own gets a copy, and the last one the original.

Rule: a value that is on its way to another rank, or that a task has lent, is never written to.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.channel cimport Port, own_copy, scrambled
from taskgraph._native.combining cimport read_only


cdef uint64_t key_of(uint64_t collective, Purpose purpose, uint64_t number) noexcept:
    """Return a key of 63 bits, like that of any other channel."""
    return scrambled(scrambled(collective + <uint64_t>purpose) + number) >> 1


@cython.final
cdef class Result:
    """The result of a collective in one epoch, for some tasks of this rank."""
    cdef object value
    cdef Hold hold
    cdef Py_ssize_t readers     # so many tasks have not asked for it yet


cdef class Collective:
    """The work of one rank for one collective, in one generation.

    Parameters
    ----------
    id : CollectiveId
    key : int
        A hash of `id`.
    way
        See `EpochRunner.connect`.
    """

    def __init__(self, GraphRunner runner not None, id, uint64_t key, way):
        self.runner, self.id, self.key, self.way = runner, id, key, way

    cdef int give(self, task, object value, bint copy) except -1:
        """Take the value of a task of this rank."""
        raise NotImplementedError

    cdef object own(self, object value, Hold hold):
        """Return a value that a task may change: this one, or a copy."""
        return value if hold == OWNED else own_copy(value, self.runner.codec)

    cdef int deliver(self, object value, Hold hold, list keys) except -1:
        """Give a result to the in ends with these keys."""
        cdef Result result = Result.__new__(Result)
        result.value, result.hold, result.readers = value, hold, len(keys)
        for key in keys:
            self.runner.deliver(key, self.runner.number, result)
        return 0


@cython.final
cdef class Conversation(Relay):
    """Runs a generator of a collective, which yields for each message that it needs (`taskgraph.tasks.pieces`).

    The generator is resumed between two processors, when that message is there. A message that comes sooner waits in
    the runner, like a value whose channel has not been composed yet.

    Parameters
    ----------
    process : int
        The name of this rank in `PieceRoutes`.
    """

    def __init__(self, Collective collective not None, process):
        self.collective, self.process = collective, process

    def send(self, process, tuple label, value):
        """Send a value that stays as it is until the epoch ends."""
        cdef GraphRunner runner = self.collective.runner
        cdef Port port = self.collective.way(process)
        port.send(self.key_of(self.process, label), runner.number, value, False)
        if runner.hook is not None:
            runner.hook("send.put", None)

    cdef int begin(self, work) except -1:
        """Run a generator. The epoch does not end on this rank before it has, since other ranks may need it."""
        self.work, self.is_owed = work, True
        self.collective.runner.owed += 1
        return self.resume(None)

    cdef int await_first(self, again) except -1:
        """Run the generator that `again` returns in each epoch in which its first message comes."""
        self.again, self.work = again, again()
        return self.resume(None)

    cdef int take(self, object value) except -1:
        self.collective.runner.remove_relay(self.awaited)
        if not self.is_owed:
            self.is_owed = True
            self.collective.runner.owed += 1
        return self.resume(value)

    cdef int resume(self, object value) except -1:
        try:
            sender, label = self.work.send(value)
        except StopIteration:
            self.work, self.is_owed = None, False
            self.collective.runner.owed -= 1
            return 0 if self.again is None else self.await_first(self.again)
        self.collective.way(sender)     # opens a receive
        self.awaited = self.key_of(sender, label)
        return self.collective.runner.add_relay(self.awaited, self)

    cdef uint64_t key_of(self, sender, tuple label) except? 0:
        cdef uint64_t word = scrambled(<uint64_t><int64_t>sender + 1)
        for number in label:
            word = scrambled(word + <uint64_t><int64_t>number + 1)
        return key_of(self.collective.key, PIECE, word)


@cython.final
cdef class CollectiveIn(InboundChannel):
    """The end of a collective from which a task gets the result."""
    cdef object find
    cdef Collective collective      # keeps it alive
    cdef object own, shared         # what `get` has returned in this epoch, each in a tuple; None: nothing

    def get(self, copy=True):
        """Return the result of this epoch. With ``copy=False`` it is read-only, and shared with other tasks."""
        cdef Result result = InboundChannel.get(self)
        if self.own is None and self.shared is None:
            result.readers -= 1
        if not copy and self.own is None:
            if self.shared is None:
                self.shared, result.hold = (read_only(result.value),), SHARED
            return self.shared[0]
        if self.own is None:
            self.own = (self.collective.own(result.value, SHARED if result.readers else result.hold),)
        return self.own[0]

    cdef int route(self, way) except -1:
        self.collective = self.find(self.id)
        self.own = self.shared = None
        return 0

    cdef int drop_value(self) except -1:
        self.value = self.own = self.shared = None
        return 0


@cython.final
cdef class CollectiveOut(OutboundChannel):
    """The end of a collective into which a task puts its value."""
    cdef object find
    cdef Collective collective
    cdef object function

    cdef int route(self, way) except -1:
        self.collective = self.find(self.id)
        return 0

    cdef bint leaves_rank(self):
        return self.collective.leaves_rank

    cdef bint may_keep(self, ndarray array) noexcept:
        return True

    cdef int send(self, value, bint copy) except -1:
        cdef GraphRunner runner = <GraphRunner>self.epoch
        self.collective.function = self.function
        runner.enter_transport()
        try:
            return self.collective.give(self.task, value, copy)
        finally:
            runner.leave_transport()


@cython.final
cdef class CollectiveChannel:
    """The two ends that one task has of a collective.

    Parameters
    ----------
    id : CollectiveId
    key : int
        A hash of `id`.
    task : int
        The task that composes it.
    find : callable
        Returns the `Collective` with an id in the current generation.
    """

    def __init__(self, GraphRunner runner not None, id, uint64_t key, task, find):
        cdef CollectiveIn inbound
        cdef CollectiveOut outbound
        self.id = id
        if task in id.receivers:
            self.inbound = inbound = CollectiveIn(runner, id, key_of(key, IN_END, task), task)
            inbound.find = find
        if task in id.sources:
            self.outbound = outbound = CollectiveOut(runner, id, out_key(id, key, task), task)
            outbound.find = find

    @property
    def function(self):
        return None if self.outbound is None else (<CollectiveOut>self.outbound).function

    @function.setter
    def function(self, function):
        if self.outbound is not None:
            (<CollectiveOut>self.outbound).function = function

    def __repr__(self):
        return f"<{self.id}>"


cdef uint64_t out_key(id, uint64_t key, task) except? 0:
    """Return the key of an out end. That of the first source makes all keys of the collective balance.

    So the commit notices a task that has left out its end, as for any channel (`protocol.commit.Contribution`).
    """
    cdef uint64_t balance = 0
    if task != id.sources[0]:
        return key_of(key, OUT_END, task)
    for other in id.receivers:
        balance += key_of(key, IN_END, other)
    for other in id.sources[1:]:
        balance -= key_of(key, OUT_END, other)
    return balance
