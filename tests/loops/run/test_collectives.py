"""The messages of the collectives: in which order values are combined, and how much travels where."""

from __future__ import annotations

import itertools
import operator
import queue
import random
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest

from taskgraph._native.messaging.comm import Placeholder
from taskgraph.core.protocol.reduction_tree import Join, joins
from taskgraph.loops.run.comm import pieces
from taskgraph.loops.run.comm.collectives import Collective, tree


def in_order(tasks: range) -> str:
    """Return how the tree combines the values of some tasks."""
    if len(tasks) == 1:
        return str(tasks[0])
    half = 1 << (len(tasks) - 1).bit_length() - 1
    return f"({in_order(tasks[:half])}{in_order(tasks[half:])})"


class Processes:
    """Processes that follow their trees. Each message waits until it is heard."""

    def __init__(self, ranks: list[int], on_each_host: int = 1) -> None:
        self.hosts = [rank // on_each_host for rank in ranks]
        firsts = {}
        self.leaders = [firsts.setdefault(rank, task) for task, rank in enumerate(ranks)]
        self.channels = {pair: deque() for pair in itertools.product(set(self.leaders), repeat=2)}
        self.crossing = 0

    def say(self, own, to, value):
        for other in to:
            self.crossing += self.hosts[own] != self.hosts[other]
            self.channels[own, other].append(value)

    def combine(self, own, node):
        """Do what `NativeComm.combined` does. Yield while a message is missing."""
        if not isinstance(node, Join):
            return str(node)
        left = None if node.left is None else (yield from self.combine(own, node.left))
        right = None if node.right is None else (yield from self.combine(own, node.right))
        if node.left is None:
            self.say(own, node.right_to, right)
            left = yield from self.hear(node.source, own)
            self.say(own, node.left_to, left)
        else:
            self.say(own, node.left_to, left)
            if node.right is None:
                right = yield from self.hear(node.source, own)
            self.say(own, node.right_to, right)
        return f"({left}{right})"

    def hear(self, source, own):
        while not self.channels[source, own]:
            yield
        return self.channels[source, own].popleft()

    def run(self):
        found = {}

        def process(own):
            found[own] = yield from self.combine(own, joins(self.leaders, self.hosts, own))

        running = [process(own) for own in set(self.leaders)]
        for _ in range(1000):
            running = [one for one in running if next(one, "done") != "done"]
        assert not running, "processes wait for each other"
        assert not any(self.channels.values()), "a message was not heard"
        return set(found.values())


@pytest.mark.parametrize("tasks", [1, 2, 3, 4, 5, 7, 8, 9, 16, 21])
def test_wherever_the_tasks_run_every_process_combines_in_the_same_order(tasks):
    draw = random.Random(tasks)
    for processes in (1, 2, 3, tasks):
        for _ in range(20):
            ranks = [draw.randrange(processes) for _ in range(tasks)]
            assert Processes(ranks, on_each_host=draw.choice([1, 2, 3, tasks])).run() == {in_order(range(tasks))}


@pytest.mark.parametrize("on_each_host", [1, 2, 4])
def test_tasks_of_one_process_and_of_one_host_combine_before_anything_travels(on_each_host):
    processes = Processes([task * on_each_host // 4 for task in range(8)], on_each_host)
    processes.run()
    assert processes.crossing == 2


class Tasks:
    """Tasks that call a collective, each in a thread. `sent` has source, destination and value of each message."""

    def __init__(self, ranks, hosts) -> None:
        self.ranks, self.hosts, self.size = ranks, hosts, len(ranks)
        self.wires = {pair: queue.Queue() for pair in itertools.product(range(self.size), repeat=2)}
        self.sent = []

    def member(self, own):
        def say(tag, to, value):
            self.sent.append((own, to, value))
            self.wires[own, to].put(deepcopy(value))

        def hear(tag, source):
            return self.wires[source, own].get(timeout=20)

        place = tree(self.ranks, self.hosts, range(self.size), own)
        return SimpleNamespace(rank=own, size=self.size, tree=place, _say=say, _hear=hear)

    def run(self, call, *arguments):
        self.sent.clear()
        with ThreadPoolExecutor(self.size) as threads:
            found = list(threads.map(lambda own: call(self.member(own), *arguments), range(self.size)))
        assert all(wire.empty() for wire in self.wires.values()), "a message was not heard"
        return found

    @property
    def crossing(self):
        """The number of items that were sent between hosts."""
        return sum(len(value) for source, to, value in self.sent if self.hosts[source] != self.hosts[to])


def texts(member, items):
    return np.array([f"{member.rank}" + "." * at * (member.rank == 0) for at in range(items)], object)


def bracket(a, b):
    return "(" + a + b + ")"


def allreduce(member, items):
    array = texts(member, items)
    pieces.allreduce(member, 0, array, bracket, member.tree, array)
    return list(array)


def reduce(member, items, root):
    return pieces.reduce(member, 0, texts(member, items), bracket, member.tree, root)


def broadcast(member, root):
    memory = np.full(1001, member.rank, np.uint8)
    pieces.broadcast(member, 0, memory, root, member.tree)
    return memory.min(), memory.max()


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 4, 8, 13])
def test_pieces_reach_their_places_and_are_combined_in_the_order_of_the_tree_wherever_the_tasks_run(size):
    draw = random.Random(size)
    expected = [in_order(range(size)).replace("0", "0" + "." * at, 1) for at in range(17)]
    for _ in range(30):
        host_of = [draw.randrange(3) for _ in range(size)]  # of each process
        ranks, root = [draw.randrange(size) for _ in range(size)], draw.randrange(size)
        tasks = Tasks(ranks, [host_of[rank] for rank in ranks])
        assert tasks.run(allreduce, 17) == [expected] * size
        assert list(tasks.run(reduce, 17, root)[root]) == expected
        assert tasks.run(broadcast, root) == [(root, root)] * size
        assert tasks.crossing == (len(set(tasks.hosts)) - 1) * 1001, "it reaches each host once"


@pytest.mark.parametrize("processes", [1, 2, 4])
def test_between_hosts_a_long_array_travels_once_however_many_processes_they_have(processes):
    tasks = Tasks(range(2 * processes), [0] * processes + [1] * processes)
    tasks.run(allreduce, 1000)
    assert tasks.crossing == 2 * 1000, "each host sends half of its sum, and half of the result"


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda call, own: call.down(own), lambda own: 37),
        (lambda call, own: call.scan([own], operator.add), lambda own: list(range(own + 1))),
        (lambda call, own: call.gather(own), lambda own: list(range(50)) if own == 37 else None),
        (lambda call, own: call.scatter(range(50) if own == 37 else ()), lambda own: own),
        (
            lambda call, own: call.alltoall([(own, to) for to in range(50)]),
            lambda own: [(source, own) for source in range(50)],
        ),
    ],
    ids=["bcast", "scan", "gather", "scatter", "alltoall"],
)
def test_for_short_values_no_task_of_50_sends_or_receives_more_than_6_messages(call, expected):
    tasks = Tasks(range(50), range(50))
    assert tasks.run(lambda member: call(Collective(member, 0, 37), member.rank)) == list(map(expected, range(50)))
    for end in (0, 1):
        assert max(Counter(message[end] for message in tasks.sent).values()) <= 6


@pytest.mark.parametrize("size", [1, 2, 3, 8, 13])
def test_values_take_the_way_of_long_arrays_only_if_all_have_the_same_form(size):
    def reduces(member, forms):
        return Collective(member, 0).reduce(str(member.rank), bracket, forms.get(member.rank, "long"))

    tasks = Tasks(range(size), range(size))
    assert all(isinstance(one, Placeholder) for one in tasks.run(reduces, {}))
    assert not any(isinstance(value, str) for *_, value in tasks.sent)
    for task, form in itertools.product(range(size), [None, "longer"][:size]):
        assert tasks.run(reduces, {task: form}) == [in_order(range(size))] + [None] * (size - 1)


def test_in_a_scan_the_tasks_of_a_host_combine_before_anything_travels():
    tasks = Tasks(range(16), [0] * 8 + [1] * 8)
    tasks.run(lambda member: Collective(member, 0).scan(np.ones(1), np.add))
    assert tasks.crossing == 2


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_in_a_scan_of_long_arrays_each_task_sends_one_in_pieces(is_exclusive):
    tasks, array = Tasks(range(10), range(10)), np.arange(1000)
    found = tasks.run(lambda member: pieces.scan(member, 0, array, np.add, is_exclusive=is_exclusive))
    assert np.array_equal(found[is_exclusive:], np.outer(range(1, 11 - is_exclusive), array))
    assert Counter((source, len(piece)) for source, _, piece in tasks.sent) == {(task, 100): 10 for task in range(9)}
