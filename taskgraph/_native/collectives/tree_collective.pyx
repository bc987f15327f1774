"""The work of a rank for a reduction, a gather or a broadcast, along the tree of `protocol.collective_plan`.

A part is combined as soon as both of its halves are there, in the `put` that completes it or between two processors.

Long values would cross the network once for each level of the tree, so they travel in pieces (`long_values`). All ranks
must choose the same way, but none can tell from its own values: another task may put a number in place of an array, or
another dtype. So the tree always runs first, with a short stand-in for each long value, and its result shows the way:

- In a broadcast or an all-gather, each `Announcement` in the result names a value that follows in pieces.
- In a reduction, a rank combines its own tasks, and sends an `Outline` in place of each long part. If the result is an
  `Outline`, all parts had the same form, and they are combined in pieces. If it is `MIXED`, they had not, and the tree
  is repeated with the whole values, from the nodes on where a stand-in has appeared.

A short value costs no further message, and a long one the latency of the tree.

A part of a gather is a list. One with a single array travels as that array, from its own memory. While it does, the
list has a read-only view of it. A task that owns the list gets the array itself if it has been sent by then.
"""

cimport cython
cimport numpy as cnp
from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint64_t
from numpy cimport ndarray

from taskgraph._native.channels.channel cimport Port, own_copy
from taskgraph._native.collectives.collective cimport (
    BORROWED, IN_END, OWNED, PART, REPEAT, SHARED, Collective, Conversation, Hold, key_of,
)
from taskgraph._native.collectives.combining cimport SUM, Combiner, is_number, kept, read_only, with_candidates
from taskgraph._native.channels.graph_runner cimport GraphRunner, Relay
from taskgraph._native.collectives.long_values cimport LongValues
from taskgraph._native.memory.message cimport copied, is_dense
from taskgraph._native.collectives.packing cimport as_frames, outline_of
from taskgraph._native.thresholds cimport ANNOUNCED_BYTES, LONG_VALUE_BYTES, PIECEWISE_BYTES, took

from bisect import bisect_left
from threading import get_ident
from time import monotonic

from taskgraph._native.collectives.collective import checked_items
from taskgraph._native.memory.compact import Tagged, tagged, untagged
from taskgraph.errors import GraphError
from taskgraph.ids import tasks_as_text
from taskgraph.core.tasks.collective import ABSENT
from taskgraph.core.tasks.leaves import Mismatch
from taskgraph.core.tasks.pieces import MIXED, Announcement, Outline, OwnRows

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject*)

cnp.import_array()

cdef double COPIED_PER_S = 1e10     # bytes; few machines copy faster

cdef enum:
    LEAST_PROCESSES = 3         # two ranks send each value once anyway, unless each needs only its rows
    VERDICT = -1                # the first number of a label


@cython.final
cdef class Part(Relay):
    """A `taskgraph.core.protocol.collective_plan.TreePart` while it runs."""
    cdef TreeCollective collective
    cdef Part parent
    cdef Py_ssize_t index, start, end
    cdef uint64_t key
    cdef tuple ports
    cdef bint is_local          # all of its tasks run on this rank
    cdef Part first             # the half that has come first in this epoch; None: neither has
    cdef object value           # while it waits for the other half of its parent
    cdef Hold hold

    cdef int take(self, object value) except -1:
        is_bare = self.collective.gathers and type(value) is ndarray
        return self.collective.arrive(self, [value] if is_bare else value, OWNED, False)

    cdef ndarray take_spare(self):
        return self.collective.take_spare()


@cython.final
cdef class TreeCollective(Collective):
    """A collective that follows the tree.

    Parameters
    ----------
    plan : CollectivePlan
    routes : callable or None
        Returns the `PieceRoutes` of this rank. None: this is the repeat of a tree whose result was `MIXED`.
    warn : callable
        Takes the subject and the text of a warning, which the job prints once.
    """
    cdef object plan, routes, warn
    cdef object thread          # the one that may call MPI
    cdef uint64_t ends_key      # from which those of its ends are made
    cdef Combiner combiner      # of sum, max or min; else None
    cdef bint gathers, scatters
    cdef list parts, reader_keys
    cdef dict leaves            # task -> Part
    cdef Py_ssize_t missing     # number of parts that have not arrived in this epoch
    cdef bint is_owed           # these keep this rank within the epoch
    # long values
    cdef bint outlines          # long parts of a reduction are replaced by an `Outline`
    cdef Py_ssize_t announced_bytes     # values of this size are replaced by an `Announcement`; 0: none is
    cdef dict withheld          # index of a part -> its value and hold, if a stand-in has gone on in its place
    cdef list replaced          # the parts that have been stand-ins in this epoch
    cdef object verdict         # the `Outline` at the top of the tree
    cdef dict frames            # task -> the bytes of its announced value
    cdef LongValues long_values
    cdef TreeCollective repeat

    def __init__(self, GraphRunner runner not None, id, uint64_t key, int64_t due, way, plan, routes, warn):
        Collective.__init__(self, runner, id, key, due, way)
        self.ends_key, self.thread = key, get_ident()
        self.plan, self.routes, self.warn = plan, routes, warn
        self.combiner = Combiner(id.op, runner.codec) if id.op in ("sum", "max", "min") else None
        self.gathers, self.scatters = id.pattern.joins == "list", id.pattern.divides
        self.make_parts()
        self.leaves = {task: self.parts[index] for task, index in plan.leaves.items()}
        self.reader_keys = [key_of(key, IN_END, task) for task in plan.readers]
        self.withheld, self.replaced, self.frames = {}, [], {}
        if routes is not None and plan.processes >= (2 if self.scatters else LEAST_PROCESSES):
            self.outlines = self.combiner is not None
            if id.pattern.joins != "op" and id.pattern.gets == "group":
                self.announced_bytes = max(LONG_VALUE_BYTES // len(id.sources), ANNOUNCED_BYTES)
        elif plan.processes == 2 and self.gathers and id.root is None:      # the pickle of a list would copy its arrays
            self.announced_bytes = LONG_VALUE_BYTES

    cdef int make_parts(self) except -1:
        cdef Part part
        cdef uint64_t key = self.key if self.routes is not None else key_of(self.key, REPEAT, 0)
        self.parts = []
        for planned in self.plan.parts:
            part = Part()
            part.collective, part.index, part.start, part.end = self, len(self.parts), planned.start, planned.end
            part.parent = None if planned.parent is None else self.parts[planned.parent]
            part.key = key_of(key, PART, <uint64_t>part.start << 32 | <uint64_t>part.end)
            part.ports = tuple([self.way(task) for task in planned.to])
            part.is_local, part.due = planned.source is None, self.due
            self.leaves_rank = self.leaves_rank or len(part.ports) > 0
            self.parts.append(part)
            if planned.source is not None:
                self.way(planned.source)
                self.runner.add_relay(part.key, part)
        for part in reversed(self.parts):
            if part.parent is not None and not part.is_local:
                part.parent.is_local = False
        return 0

    # ---- the tree ----

    cdef int give(self, task, object value, bint copy) except -1:
        cdef Hold hold = OWNED if copy else SHARED
        if value is ABSENT and self.id.op:
            return self.arrive(self.leaves[task], value, OWNED, False)
        if self.scatters:
            value = checked_items(self.id, task, value)
        if self.combiner is not None and copy and is_dense(value):
            hold = BORROWED
        elif self.may_tag(value) and (short := tagged(value, self.runner.codec)) is not None:
            value, hold = short, OWNED
        elif self.combiner is not None or is_dense(value):
            value = kept(value, self.runner, copy)
            if self.combiner is not None and self.function is not None:
                value = with_candidates(value)
            elif self.announced_bytes and cnp.PyArray_NBYTES(<ndarray>value) >= self.announced_bytes:
                if not (self.gathers and self.plan.processes == 2 and (<Part>self.leaves[task]).ports):
                    value = self.announce(task, as_frames(value, self.runner.codec))
        elif self.announced_bytes and not is_number(value):
            value, hold = self.copy_or_announce(task, value), OWNED
        else:
            value, hold = own_copy(value, self.runner.codec), OWNED
        return self.arrive(self.leaves[task], [value] if self.gathers else value, hold, False)

    cdef bint may_tag(self, object value) except -1:
        return (self.combiner is not None and self.function is None and not self.scatters and not is_number(value)
                and type(value) is not ndarray and hasattr(type(value), "__dlpack__"))

    cdef int arrive(self, Part part, object value, Hold hold, bint was_sent) except -1:
        """Send a part on, and combine it with its other half, as far up the tree as the halves are there."""
        cdef Part other
        if not self.is_owed and self.routes is not None:
            self.owe(len(self.parts))
        while True:
            if self.outlines:
                value = self.with_stand_in(part, value, &hold)
            other = None if part.parent is None else part.parent.first
            if hold == BORROWED and part.ports and not is_copied_when_sent(value):
                value, hold = copied(<ndarray>value), OWNED
            if not was_sent:
                self.missing -= 1
                if part.ports:
                    hold = self.send(part, value, hold)
            if other is None:
                break
            waiting, other.value, part.parent.first = other.value, None, None
            if (waiting is ABSENT or value is ABSENT) and type(waiting) is not Outline and type(value) is not Outline:
                if value is ABSENT:
                    value, hold = waiting, other.hold
                part, was_sent = part.parent, False
                continue
            if other.start < part.start:
                value = self.combine(other, waiting, other.hold, part, value, hold)
            else:
                value = self.combine(part, value, hold, other, waiting, other.hold)
            if self.combiner is not None:
                hold = OWNED
            elif not self.gathers or other.hold != OWNED:     # the user's function may keep what it returns
                hold = SHARED
            part, was_sent = part.parent, False
        if hold == BORROWED:
            value, hold = copied(<ndarray>value, self.take_spare()), OWNED
        if part.parent is not None:
            part.value, part.hold, part.parent.first = value, hold, part
        elif part is self.parts[0] and (self.reader_keys or self.announced_bytes):
            self.reach_top(value, hold)
        if self.is_owed and not self.missing:
            self.is_owed = False
            self.runner.owe(self.due, -1)
            if self.replaced:
                self.begin(self._finish_reduction())
        return 0

    cdef int owe(self, Py_ssize_t parts) except -1:
        """Keep this rank within the epoch until `parts` more parts have arrived."""
        self.missing += parts
        self.is_owed = True
        self.runner.owe(self.due, 1)
        return 0

    cdef Hold send(self, Part part, object value, Hold hold) except *:
        """Send a part to other ranks. Return what this rank may still do with it."""
        cdef Port port
        cdef bint is_bare = self.gathers and len(<list>value) == 1 and is_dense(value[0])
        for port in part.ports:
            self.transmit(port, part.key, value[0] if is_bare else value)
        if is_bare and not is_copied_when_sent(value[0]):
            value[0] = read_only(value[0], self.runner.codec)
        if self.runner.hook is not None:
            self.runner.hook("send.put", None)
        return hold if is_copied_when_sent(value) else SHARED

    cdef object combine(self, Part left, left_value, Hold left_hold, Part right, right_value, Hold right_hold):
        if self.gathers:
            return left_value + right_value
        if self.replaced and (type(left_value) is Outline or type(right_value) is Outline):
            self.withhold(left, left_value, left_hold)
            self.withhold(right, right_value, right_hold)
            return self.combined_outlines(left_value, right_value)
        try:
            if self.combiner is None:
                return self.call(self.own(left_value, left_hold), self.own(right_value, right_hold))
            value = self.combiner.combined(left_value, right_value, left_hold == OWNED, right_hold == OWNED)
        except Mismatch as mismatch:
            raise GraphError(
                f"{self.id} cannot combine {mismatch.args[0]} from {self.sources_of(left)} with {mismatch.args[1]} "
                f"from {self.sources_of(right)}: {mismatch.args[2]}, or pass a function as op=",
                task=self.id.sources[right.start], epoch=self.runner.number,
            ) from None
        except Exception as error:
            error.add_note(f"{self.id} was combining the values of {self.sources_of(left)} and of "
                           f"{self.sources_of(right)}.")
            raise
        if self.combiner.has_added_booleans:
            self.warn_of_booleans()
        if left_hold == OWNED and left_value is not value:
            self.keep_spare(left_value)
        if right_hold == OWNED and right_value is not value:
            self.keep_spare(right_value)
        return value

    cdef object call(self, left, right):
        """Combine two values by the function of the user."""
        if self.scatters:
            return [self.function(left[at], right[at]) for at in range(len(self.id.group))]
        return self.function(left, right)

    cdef str sources_of(self, Part part):
        return tasks_as_text(self.id.sources[part.start:part.end])

    # ---- the result ----

    cdef int reach_top(self, object value, Hold hold) except -1:
        if self.announced_bytes and has_announcement(value, self.gathers):
            return self.begin(self._spread(value, hold))
        if type(value) is Outline:
            self.verdict = value
            return 0
        return self.hand_out(value, hold)

    cdef int hand_out(self, object value, Hold hold) except -1:
        """Give the tasks of this rank their result."""
        if type(value) is Tagged:
            value, hold = untagged(value, self.runner.codec), OWNED
        if self.combiner is not None and self.combiner.operation != SUM:
            value = self.best_tuples(value)
        if not self.scatters or value is ABSENT:
            return self.deliver(value, hold, self.reader_keys)
        for task, key in zip(self.plan.readers, self.reader_keys):     # a row is a view, so its task gets a copy
            self.deliver(value[bisect_left(self.id.group, task)], SHARED, [key])
        return 0

    cdef object own(self, object value, Hold hold):
        if hold == OWNED and self.gathers:
            return [self.taken_back(item) if is_in_transit(item) else item for item in <list>value]
        if hold == OWNED:
            return value
        if type(value) is ndarray:
            return own_copy(value, self.runner.codec, self.take_spare())
        if self.combiner is not None:
            return kept(value, self.runner, True)
        if self.gathers:
            return [item if is_number(item) else own_copy(item, self.runner.codec) for item in <list>value]
        return own_copy(value, self.runner.codec)

    cdef object taken_back(self, ndarray view):
        """Return the array that this rank has sent if that is over in less time than a copy takes, and else a copy."""
        cdef PyObject* base = cnp.PyArray_BASE(view)
        cdef double until = monotonic() + cnp.PyArray_NBYTES(view) / COPIED_PER_S
        if base != NULL and type(<object>base) is ndarray and self.runner.running is not None:
            if get_ident() == self.thread and cnp.PyArray_CHKFLAGS(<ndarray>base, cnp.NPY_ARRAY_OWNDATA):
                self.runner.enter_transport()
                try:
                    while Py_REFCNT(base) > 1 and monotonic() < until:
                        self.runner.transport.reap_sends()
                finally:
                    self.runner.leave_transport()
                if Py_REFCNT(base) == 1:
                    return <object>base
        return copied(view)

    cdef object best_tuples(self, object value):
        value = self.combiner.without_candidates(value)
        disputed, self.combiner.disputed = self.combiner.disputed, None
        if disputed is not None:
            op = self.id.op
            self.warn("tuples", f"{self.id} compares tuples as a whole, as Python's {op} does, and gives "
                      f"{disputed.whole}. For {disputed.by_item}, the {op} of each item, use op={op!r}; to keep the "
                      f"whole tuple without this warning, use op=lambda a, b: {op}(a, b)")
        return value

    cdef int warn_of_booleans(self) except -1:
        self.combiner.has_added_booleans = False
        self.warn(
            "booleans",
            f"{self.id} adds NumPy booleans, so the result is True if any of them is true, rather than a count. To "
            "count them, put int(flag) or mask.astype(int); for a logical or, use op='max'"
        )
        return 0

    # ---- long values ----

    cdef int begin(self, work) except -1:
        if self.long_values is None:
            routes = self.routes()
            self.long_values = LongValues(Conversation(self, routes.plan.own), routes)
        return self.long_values.conversation.begin(work)

    cdef object copy_or_announce(self, task, object value):
        """Return a copy of an object, or its announcement. Only its pickle shows how long it is."""
        if type(value) is ndarray:
            value = own_copy(value, self.runner.codec)
        frames, form = encoded = as_frames(value, self.runner.codec)
        if sum(map(len, frames)) >= self.announced_bytes:
            return self.announce(task, encoded)
        return value if type(value) is ndarray else self.runner.codec.decode(frames)

    cdef object announce(self, task, tuple encoded):
        frames, form = encoded
        self.frames[task] = frames
        return Announcement(task, tuple(map(len, frames)), form)

    def _spread(self, value, Hold hold):
        took("values spread in pieces")
        items = value if self.gathers else [value]
        frames, self.frames = self.frames, {}
        announced = [item for item in items if type(item) is Announcement]
        found, are_apart = yield from self.long_values.spread(announced, frames)
        items = [found[item.task] if type(item) is Announcement else item for item in items]
        self.hand_out(items if self.gathers else items[0], hold if are_apart and self.gathers else SHARED)

    cdef object with_stand_in(self, Part part, object value, Hold* hold):
        """Return the value of a part, or an `Outline` if it is long and the largest that this rank combines alone."""
        if part.is_local and (part.parent is None or not part.parent.is_local) and type(value) is not Tagged:
            outline = outline_of(value, self.combiner)
            if outline is not None:
                self.withhold(part, value, hold[0])
                value, hold[0] = Outline(outline), OWNED
        if type(value) is Outline:
            self.replaced.append(part)
        return value

    cdef int withhold(self, Part part, object value, Hold hold) except -1:
        if hold == BORROWED:
            value, hold = copied(<ndarray>value), OWNED
        if type(value) is not Outline:
            self.withheld[part.index] = value, hold
        return 0

    cdef object combined_outlines(self, left, right):
        if type(left) is not type(right) or left.value is None or right.value is None:
            return MIXED
        try:
            outline = Outline(self.combiner.combined(left.value, right.value, False, False))
        except Exception:   # if the values are wrong, the repeat says why
            return MIXED
        if self.combiner.has_added_booleans:
            self.warn_of_booleans()
        return outline

    def _finish_reduction(self):
        """Combine the long parts, now that this rank has sent all of its stand-ins."""
        cdef Part part
        replaced, withheld, self.replaced, self.withheld = self.replaced, self.withheld, [], {}
        verdict, self.verdict = self.verdict, None
        if self.id.root is not None:
            verdict = yield from self._pass_verdict_down(sorted([part.index for part in replaced]), verdict)
        if verdict.value is None:
            self.repeat_tree(replaced, withheld)
            return
        took("reduction in pieces")
        parts = {}
        for index, (value, _) in withheld.items():
            part = self.parts[index]
            parts[part.start, part.end] = value
        result = yield from self.long_values.reduce(self.id, self.combiner, verdict.value, parts)
        if type(result) is OwnRows and result.are_aligned():
            for task, key in zip(self.plan.readers, self.reader_keys):
                self.deliver(result[bisect_left(self.id.group, task)], OWNED, [key])
        elif self.reader_keys:
            self.hand_out(result, SHARED)

    def _pass_verdict_down(self, indices, verdict):
        """In a reduction to a root only that rank sees the result. It goes back the way that stand-ins have come.

        A rank that has sent none is not told, and need not wait: the other ranks have its values.
        """
        process_of = self.long_values.routes.process_of
        for index in indices:       # each part comes after its parent
            planned = self.plan.parts[index]
            label = VERDICT, planned.start, planned.end
            for task in planned.to:
                verdict = yield process_of[task], label
            if planned.source is not None:
                self.long_values.conversation.send(process_of[planned.source], label, verdict)
        return verdict

    cdef int repeat_tree(self, list replaced, dict withheld) except -1:
        """Send and combine the whole values of the parts that have been stand-ins.

        Faster ranks may have sent theirs already. So the repeat is another object, with other keys, whose count of
        missing parts may be negative until here.
        """
        cdef Part part
        if self.repeat is None:
            self.repeat = TreeCollective(
                self.runner, self.id, self.ends_key, self.due, self.way, self.plan, None, self.warn
            )
        indices = {part.index for part in replaced}
        self.repeat.owe(len(replaced))
        for index, (value, hold) in withheld.items():
            self.repeat.arrive(self.repeat.parts[index], value, hold, index not in indices)
        return 0


cdef inline bint is_copied_when_sent(object value) noexcept:
    return type(value) is not ndarray or cnp.PyArray_NBYTES(<ndarray>value) <= PIECEWISE_BYTES


cdef inline bint is_in_transit(object item):
    return is_dense(item) and not cnp.PyArray_ISWRITEABLE(<ndarray>item)


cdef bint has_announcement(object value, bint is_list) except -1:
    if not is_list:
        return type(value) is Announcement
    for item in <list>value:
        if type(item) is Announcement:
            return True
    return False
