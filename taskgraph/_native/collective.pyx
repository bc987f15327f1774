"""Collective channels: their ends in a task, and the work of a rank between these (`protocol.collective_plan`).

A part is combined as soon as both of its halves are there, in the `put` that completes it or between two processors.
All tasks of the rank share the result. Each that wants its own gets a copy, and the last one the original.

Rule: a value that is on its way to another rank, or that a task has lent, is never written to.
"""

cimport cython
cimport numpy as cnp
from libc.stdint cimport uint64_t
from numpy cimport ndarray

from taskgraph._native.channel cimport Port, own_copy, scrambled
from taskgraph._native.combining cimport Combiner, is_dense, kept, read_only, with_candidates
from taskgraph._native.graph_runner cimport GraphRunner, Relay
from taskgraph._native.message cimport PIECEWISE_BYTES, copied

from taskgraph.errors import GraphError
from taskgraph.ids import tasks_as_text
from taskgraph.tasks.leaves import Mismatch

cnp.import_array()

cdef enum Hold:         # what this rank may do with a value
    OWNED               # anything
    SHARED              # read it until the epoch ends
    BORROWED            # read it until `put` returns

cdef enum Purpose:      # of a key
    IN_END = 1
    OUT_END = 2
    PART = 3


cdef inline uint64_t key_of(uint64_t collective, Purpose purpose, uint64_t number) noexcept:
    """Return a key of 63 bits, like that of any other channel."""
    return scrambled(scrambled(collective + <uint64_t>purpose) + number) >> 1


@cython.final
cdef class Result:
    """The result of a collective in one epoch, for all tasks of this rank."""
    cdef object value
    cdef Hold hold
    cdef Py_ssize_t readers     # so many tasks have not asked for it yet


@cython.final
cdef class Part(Relay):
    """A `taskgraph.protocol.collective_plan.TreePart` while it runs."""
    cdef Collective collective
    cdef Part parent
    cdef Py_ssize_t start, end
    cdef uint64_t key
    cdef tuple ports
    cdef Part first             # the half that has come first in this epoch; None: neither has
    cdef object value           # while it waits for the other half of its parent
    cdef Hold hold

    cdef int take(self, object value) except -1:
        return self.collective.arrive(self, value, OWNED)


@cython.final
cdef class Collective:
    """The work of one rank for one collective, in one generation.

    Parameters
    ----------
    id : CollectiveId
    key : int
        A hash of `id`.
    plan : CollectivePlan
    way
        See `EpochRunner.connect`.
    warn : callable
        Takes the subject and the text of a warning, which the job prints once.
    """
    cdef GraphRunner runner
    cdef object id
    cdef object warn
    cdef Combiner combiner      # of sum, max or min; else None
    cdef object function        # of the user, or Python's max or min; else None
    cdef bint gathers
    cdef list parts, reader_keys
    cdef dict leaves            # task -> Part
    cdef Py_ssize_t missing     # so many parts have not come in this epoch; 0: none has
    cdef object __weakref__

    def __init__(self, GraphRunner runner not None, id, uint64_t key, plan, way, warn):
        cdef Part part
        self.runner, self.id, self.warn, self.parts = runner, id, warn, []
        self.combiner = Combiner(id.op, runner.codec) if id.op in ("sum", "max", "min") else None
        self.gathers = id.kind.endswith("gather")
        for planned in plan.parts:
            part = Part()
            part.collective, part.start, part.end = self, planned.start, planned.end
            part.parent = None if planned.parent is None else self.parts[planned.parent]
            part.key = key_of(key, PART, <uint64_t>part.start << 32 | <uint64_t>part.end)
            part.ports = tuple([way(task) for task in planned.to])
            self.parts.append(part)
            if planned.source is not None:
                way(planned.source)
                runner.add_relay(part.key, part)
        self.leaves = {task: self.parts[index] for task, index in plan.leaves.items()}
        self.reader_keys = [key_of(key, IN_END, task) for task in plan.readers]

    cdef int give(self, task, object value, bint copy) except -1:
        """Take the value of a task of this rank."""
        cdef Hold hold = OWNED if copy else SHARED
        if self.combiner is not None and copy and is_dense(value):
            hold = BORROWED
        elif self.combiner is not None or is_dense(value):
            value = kept(value, self.runner, copy)
            if self.combiner is not None and self.function is not None:
                value = with_candidates(value)
        else:
            value, hold = own_copy(value, self.runner.codec), OWNED
        return self.arrive(self.leaves[task], [value] if self.gathers else value, hold)

    cdef int arrive(self, Part part, object value, Hold hold) except -1:
        """Send a part on, and combine it with its other half, as far up the tree as the halves are there."""
        cdef Part other
        if not self.missing:
            self.missing = len(self.parts)
            self.runner.owed += 1
        while True:
            self.missing -= 1
            other = None if part.parent is None else part.parent.first
            if hold == BORROWED and (other is None or part.ports):
                value, hold = copied(<ndarray>value), OWNED
            if part.ports:
                hold = self.send(part, value, hold)
            if other is None:
                break
            waiting, other.value, part.parent.first = other.value, None, None
            if other.start < part.start:
                value = self.combine(other, waiting, other.hold, part, value, hold)
            else:
                value = self.combine(part, value, hold, other, waiting, other.hold)
            if self.combiner is not None:
                hold = OWNED
            elif not self.gathers or other.hold != OWNED:     # the user's function may keep what it returns
                hold = SHARED
            part = part.parent
        if part.parent is not None:
            part.value, part.hold, part.parent.first = value, hold, part
        elif self.reader_keys and part is self.parts[0]:
            self.deliver(value, hold)
        if not self.missing:
            self.runner.owed -= 1
        return 0

    cdef Hold send(self, Part part, object value, Hold hold) except *:
        """Send a part to other ranks. Return what this rank may still do with it."""
        cdef Port port
        for port in part.ports:
            port.send(part.key, self.runner.number, value, False)
        if self.runner.hook is not None:
            self.runner.hook("send.put", None)
        is_copied = type(value) is not ndarray or cnp.PyArray_NBYTES(<ndarray>value) <= PIECEWISE_BYTES
        return hold if is_copied else SHARED

    cdef object combine(self, Part left, left_value, Hold left_hold, Part right, right_value, Hold right_hold):
        if self.gathers:
            return left_value + right_value
        try:
            if self.combiner is None:
                return self.function(self.own(left_value, left_hold), self.own(right_value, right_hold))
            value = self.combiner.combined(left_value, right_value, left_hold == OWNED, right_hold == OWNED)
        except Mismatch as mismatch:
            raise GraphError(
                f"{self.id} cannot combine {mismatch.args[0]} from {self.sources_of(left)} with {mismatch.args[1]} "
                f"from {self.sources_of(right)}: {mismatch.args[2]}, or give op= a function",
                task=self.id.sources[right.start], epoch=self.runner.number,
            ) from None
        except Exception as error:
            error.add_note(f"{self.id} was combining the values of {self.sources_of(left)} and of "
                           f"{self.sources_of(right)}.")
            raise
        if self.combiner.has_added_booleans:
            self.combiner.has_added_booleans = False
            self.warn("booleans", f"{self.id} adds NumPy booleans, so the result is True if any is, and not their "
                      "number. To count them, put int(flag) or mask.astype(int); to ask for any, use op='max'")
        return value

    cdef object own(self, object value, Hold hold):
        return value if hold == OWNED else own_copy(value, self.runner.codec)

    cdef str sources_of(self, Part part):
        return tasks_as_text(self.id.sources[part.start:part.end])

    cdef int deliver(self, object value, Hold hold) except -1:
        cdef Result result = Result.__new__(Result)
        if self.combiner is not None and self.id.op != "sum":
            value = self.best_tuples(value)
        result.value, result.hold, result.readers = value, hold, len(self.reader_keys)
        for key in self.reader_keys:
            self.runner.deliver(key, self.runner.number, result)
        return 0

    cdef object best_tuples(self, object value):
        value = self.combiner.without_candidates(value)
        disputed, self.combiner.disputed = self.combiner.disputed, None
        if disputed is not None:
            op = self.id.op
            self.warn("tuples", f"{self.id} compares tuples as a whole, as Python's {op} does, and gives "
                      f"{disputed.whole}. For {disputed.by_item}, the {op} of each item, use op={op!r}; to keep the "
                      f"whole tuple without this warning, use op=lambda a, b: {op}(a, b)")
        return value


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
        cdef Part part
        for part in self.collective.parts:
            if part.ports:
                return True
        return False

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
