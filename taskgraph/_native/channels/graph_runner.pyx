"""The runner of a graph's processors. It adds to `EpochRunner` what keeps other ranks from waiting.

- Where processors are long, those that another rank waits for run first (`core.protocol.priorities`). Short ones
  run task by task, since any other order would cost more than it saves.
- While a processor computes, the transport may move large values in a thread of its own.
- An array that a processor puts for several tasks of one rank travels there once.
- Short values for one rank share a message, as far as that does not keep the receiver waiting for a long processor.
- The parts of collectives are handed to their relays between two processors, and never within a wait of the transport.
"""

from libc.string cimport memcmp
cimport numpy as cnp

from taskgraph._native.channels.channel cimport InboundChannel, Port, Processor, has_items
from taskgraph._native.clock cimport now_ns
from taskgraph._native.memory.message cimport copied, is_dense
from taskgraph._native.thresholds cimport ALIASES, ORDERED_PROCESSORS, PIECEWISE_BYTES, took

from collections import Counter
from heapq import heappop, heappush
from weakref import ref

from taskgraph.core.protocol.priorities import Links, by_priority

cnp.import_array()

cdef enum:
    COARSE_NS = 50000       # the order matters if the mean processor takes longer. It costs 5 us to find its place
    MOST_ORDERS = 64        # number of graphs whose order is remembered
    FEW_RELAYS = 64         # up to this number, dead references to relays are not worth removing
    MOST_HELD_NS = 100000   # the longest time for which short processors hold their values back


class Aliases(tuple):
    """Comes before an array on its channel: the keys of the other channels that get this array."""

    __slots__ = ()


cdef class Relay:
    cdef int take(self, object value) except -1:
        raise NotImplementedError

    cdef ndarray take_spare(self):
        """Return an array that nothing refers to, into which the next value may be received, or None."""
        return None


cdef class GraphRunner(EpochRunner):
    """The `EpochRunner` of a graph program."""

    def __cinit__(self):
        self.relays, self.recent, self.arrivals = {}, [None] * RECENT_RELAYS, Fifo()
        self.orders, self.heap, self.fan_keys, self.aliases = {}, [], {}, {}
        self.is_coarse, self.owed_later = True, {}

    cpdef begin(self, int64_t number):
        """Enter an epoch."""
        if self.busy_ns:
            self.is_coarse = self.busy_ns >= COARSE_NS * self.count
        self.busy_ns, self.is_composed = 0, False
        EpochRunner.begin(self, number)
        if self.owed_later:
            self.owed = self.owed_later.pop(number, 0)

    cpdef run(self):
        """Run every processor of this rank that has not run yet."""
        self.is_composed, self.priorities = True, None
        if self.is_coarse and self.transport is not None and len(self.tasks) > 1 and self.count <= ORDERED_PROCESSORS:
            self.choose_order()
        EpochRunner.run(self)

    def close(self):
        """Drop all values and processors, and all that depends on where tasks run."""
        EpochRunner.close(self)
        self.relays, self.has_relays, self.fanned, self.busy_ns = {}, False, None, 0
        self.far_outs, self.recent = 0, [None] * RECENT_RELAYS
        self.arrivals.clear()
        for pending in (self.orders, self.heap, self.fan_keys, self.aliases, self.owed_later):
            pending.clear()

    @property
    def activity(self):
        """A number that grows whenever an epoch has begun or a processor has run."""
        return (<object>self.number << 32) + self.finished

    def has_end(self, InboundChannel inbound not None):
        """Return True if a processor of this epoch has an in channel."""
        return inbound.processor is not None and self.is_connected(inbound.processor)

    cdef int owe(self, int64_t due, Py_ssize_t count) except -1:
        """Add to the collectives that keep this rank within the current epoch, or within the one when they are due."""
        if due and due != self.number:
            self.owed_later[due] = self.owed_later.get(due, 0) + count
        else:
            self.owed += count
        return 0

    # ---- values that arrive ----

    cdef int add_relay(self, uint64_t key, Relay relay) except -1:
        """Let a relay take the values with a key. That of this epoch may have arrived."""
        cdef dict early = self.early.get(relay.due or self.number)
        if len(self.relays) > self.relay_room:
            self.relays = {other: weak for other, weak in self.relays.items() if weak() is not None}
            self.relay_room = 2 * len(self.relays) + FEW_RELAYS
        self.relays[key], self.has_relays = ref(relay), True
        self.recent[key % RECENT_RELAYS] = None
        if early is not None and key in early:
            self.arrivals.push((relay, early.pop(key)))
        return 0

    cdef int remove_relay(self, uint64_t key) except -1:
        del self.relays[key]
        self.recent[key % RECENT_RELAYS] = None
        return 0

    cdef Relay relay_of(self, uint64_t key):
        """Return the relay that takes the values with a key, or None."""
        cdef Py_ssize_t at = key % RECENT_RELAYS
        cdef Relay relay = <Relay>self.recent[at]
        if relay is None or self.recent_keys[at] != key:    # the dict takes as long as the rest of a small collective
            weak = self.relays.get(key)
            relay = None if weak is None else weak()
            if relay is not None and not relay.due:         # one with a delay serves once, and has to be freed then
                self.recent[at], self.recent_keys[at] = relay, key
        return relay

    cdef ndarray take_spare(self, uint64_t key):
        cdef Relay relay = self.relay_of(key) if self.has_relays and self.find(key) is None else None
        return EpochRunner.take_spare(self, key) if relay is None else relay.take_spare()

    cdef int deliver(self, uint64_t key, int64_t epoch, object value) except -1:
        cdef Relay relay
        if type(value) is Aliases:
            self.aliases[key, epoch] = value
            return 0
        if self.aliases:
            for other in self.aliases.pop((key, epoch), ()):
                EpochRunner.deliver(self, other, epoch, copied(value))
        if self.has_relays and (epoch == self.number or self.has_delays) and self.find(key) is None:
            relay = self.relay_of(key)
            if relay is not None and epoch == (relay.due or self.number):
                self.arrivals.push((relay, value))
                return 0
        return EpochRunner.deliver(self, key, epoch, value)

    cdef int take_arrivals(self) except -1:
        cdef Relay relay
        while has_items(self.arrivals):
            relay, value = <tuple>self.arrivals.pop()
            relay.take(value)
            if not has_items(self.arrivals) and self.transport is not None:
                self.transport.flush()      # other ranks wait for what was passed on
        return 0

    # ---- the order of work ----

    cdef int run_until(self, Py_ssize_t stop) except -1:
        cdef int64_t start
        if self.transport is None:
            return EpochRunner.run_until(self, stop)
        if self.is_coarse and not self.is_composed:     # the order needs the whole graph
            return 0
        start = now_ns()
        if self.is_composed and self.priorities is not None:
            self.run_in_order()
        else:
            EpochRunner.run_until(self, stop)
            while has_items(self.arrivals):
                self.take_arrivals()
                EpochRunner.run_until(self, stop)
        self.busy_ns += now_ns() - start
        return 0

    cdef int choose_order(self) except -1:
        if self.fingerprint not in self.orders:
            if len(self.orders) >= MOST_ORDERS:
                self.orders.clear()
            places = by_priority([[links_of(processor) for processor in processors] for processors in self.tasks])
            priorities = [[0] * len(processors) for processors in self.tasks]
            for priority, (position, index) in enumerate(places):
                priorities[position][index] = priority
            self.orders[self.fingerprint] = priorities, [position for position, _ in places]
        self.priorities, self.positions = self.orders[self.fingerprint]
        return 0

    cdef int run_in_order(self) except -1:
        """Run the most urgent processor that has its values, until there is none."""
        cdef Py_ssize_t position
        while self.visited < len(self.tasks):
            self.graphs[self.visited].next = 0
            self.visited += 1
            self.offer(self.visited - 1)
        while True:
            self.take_arrivals()
            while has_items(self.ready):
                self.offer((<Processor>self.ready.pop()).task_index)
            if not self.heap:
                return 0
            position = self.positions[heappop(self.heap)]
            self.fire(self.tasks[position][self.graphs[position].next])
            self.finished += 1
            self.graphs[position].next += 1
            self.offer(position)
            while (self.heap or has_items(self.ready)) and self.transport.poll():
                pass

    cdef int offer(self, Py_ssize_t position) except -1:
        """Let the next processor of a task compete, if it has its values."""
        cdef Py_ssize_t index = self.graphs[position].next
        cdef list processors = self.tasks[position]
        if index < len(processors) and self.has_values(processors[index]):
            heappush(self.heap, self.priorities[position][index])
        return 0

    # ---- transfers during a processor ----

    cdef int fire(self, Processor processor) except -1:
        self.fan_puts = self.far_puts = 0
        if self.has_delays and self.has_relays and self.transport is not None:
            while self.transport.poll():    # no processor waits for a delayed collective, so nothing else moves it on
                pass
            self.take_arrivals()
        self.leave_transport()
        try:
            EpochRunner.fire(self, processor)
        finally:
            self.enter_transport()
        if self.transport is not None and self.transport.held_since_ns:
            if self.is_coarse or now_ns() - self.transport.held_since_ns > MOST_HELD_NS:
                self.transport.flush()
        return 0

    cdef void enter_transport(self) noexcept:
        if self.transport is not None:
            self.transport.enter()

    cdef int leave_transport(self) except -1:
        return 0 if self.transport is None else self.transport.leave()

    cdef int send(self, OutboundChannel outbound, object value, bint copy) except -1:
        cdef frozenset siblings = outbound.processor.siblings
        self.enter_transport()
        try:
            if siblings is not None and outbound in siblings:
                self.fan_out(outbound, value, copy)
            else:
                self.send_value(outbound, value, copy)
            return self.count_far_put(outbound.processor)
        finally:
            self.leave_transport()

    cdef int count_far_put(self, Processor processor) except -1:
        """Send the held values after a processor's last put for another rank, if it may go on computing for long."""
        self.far_puts += 1
        return self.transport.flush() if self.is_coarse and self.far_puts == processor.far_outs else 0

    def send_delayed(self, Port port not None, uint64_t key, int64_t due, value):
        """Send the value of a channel with a delay."""
        self.enter_transport()
        try:
            port.send_early(key, due, value, True)
            if self.hook is not None:
                self.hook("send.put", None)
        finally:
            if self.running is not None:
                self.leave_transport()

    cdef int send_value(self, OutboundChannel outbound, object value, bint copy) except -1:
        self.send_soon(outbound.port, outbound.key, value, copy)
        if self.hook is not None:
            self.hook("send.put", None)
        return 0

    cdef int send_soon(self, Port port, uint64_t key, object value, bint copy) except -1:
        """Send a value, together with later ones if it is short.

        A long processor may compute between two puts, so its first value for each rank leaves at once. So does the
        value of a rank that has no other channel to wait for.
        """
        return port.send_soon(key, self.number, value, copy, not self.is_coarse and self.far_outs > 1)

    # ---- one array for several channels ----

    cdef int prepare(self, Processor processor, way) except -1:
        """Also find the out channels that share their tag and their way with another one.

        The findings belong to the processor. Its channels are shared with the cached processors of other graphs, which
        come back without being prepared again.
        """
        cdef OutboundChannel outbound
        EpochRunner.prepare(self, processor, way)
        processor.far_outs = 0
        for outbound in processor.outs:
            processor.far_outs += outbound.leaves_rank()
        self.far_outs += processor.far_outs
        if len(processor.outs) > 1:
            ways = [(outbound.port, outbound.tag) for outbound in processor.outs]
            counts = Counter(ways)
            siblings = [end for end, one in zip(processor.outs, ways) if one[0] is not None and counts[one] > 1]
            processor.siblings = frozenset(siblings) or None
        return 0

    cdef int fan_out(self, OutboundChannel outbound, object value, bint copy) except -1:
        """Hold a large array back as long as further channels get the same content."""
        if not is_dense(value) or cnp.PyArray_NBYTES(<ndarray>value) <= PIECEWISE_BYTES:
            self.send_value(outbound, value, copy)
        else:
            if self.fanned is None or not are_equal(self.fanned, <ndarray>value):
                self.send_fanned()
                self.fanned = copied(<ndarray>value) if copy else value
            self.fan_keys.setdefault(outbound.port, []).append(outbound.key)
        self.fan_puts += 1
        return self.send_fanned() if self.fan_puts >= len(outbound.processor.siblings) else 0

    cdef int send_fanned(self) except -1:
        cdef Port port
        cdef list keys
        if self.fanned is None:
            return 0
        fanned, fan_keys, self.fanned, self.fan_keys = self.fanned, self.fan_keys, None, {}
        for port, keys in fan_keys.items():
            for first in range(0, len(keys), ALIASES):
                if first + 1 < len(keys):
                    took("one array for several channels")
                    port.send(keys[first], self.number, Aliases(keys[first + 1:first + ALIASES]), True)
                port.send(keys[first], self.number, fanned, False)
                if self.hook is not None:
                    self.hook("send.put", None)
        return 0


cdef object links_of(Processor processor):
    cdef OutboundChannel outbound
    cdef bint is_goal = False
    for outbound in processor.outs:
        is_goal = is_goal or outbound.leaves_rank()
    return Links([end.key for end in processor.ins], [end.key for end in processor.outs], is_goal)


cdef bint are_equal(ndarray one, ndarray other):
    """Return True if two dense arrays would arrive as the same."""
    return one is other or (
        cnp.PyArray_SAMESHAPE(one, other) and cnp.PyArray_DESCR(one) == cnp.PyArray_DESCR(other)
        and cnp.PyArray_IS_C_CONTIGUOUS(one) == cnp.PyArray_IS_C_CONTIGUOUS(other)
        and memcmp(cnp.PyArray_DATA(one), cnp.PyArray_DATA(other), cnp.PyArray_NBYTES(one)) == 0
    )
