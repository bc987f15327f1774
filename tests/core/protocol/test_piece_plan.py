"""Pieces reach their places, are combined in the order of the tree, and no process sends much more than its share."""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.piece_plan import PiecePlan
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.core.tasks.pieces import copy_pieces, reduce_scatter


def carried_out(hosts, sources, work):
    """Run `work(plan, send)` for each process. Return the results, and the items and messages that each has sent."""
    wires, items, messages, results = defaultdict(deque), Counter(), Counter(), {}

    def process(own):
        def send(to, label, piece):
            assert to != own
            wires[own, to].append((label, piece.copy()))
            items[own] += len(piece)
            messages[own] += 1

        steps, piece = work(PiecePlan(hosts, sources, own), send), None
        while True:
            try:
                source, label = steps.send(piece)
            except StopIteration as stop:
                results[own] = stop.value
                return
            while not wires[source, own]:
                yield
            sent_label, piece = wires[source, own].popleft()
            assert sent_label == label, "messages are needed in the order in which they were sent"

    running = [process(own) for own in hosts]
    for _ in range(100):
        running = [one for one in running if next(one, "done") != "done"]
    assert not running and not any(wires.values())
    return results, items, messages


def reducing(size, leaf, combine, wanted=None):
    def along_tree(start, end):
        middle = middle_of(start, end) if end - start > 1 else None
        return leaf(start) if middle is None else combine(along_tree(start, middle), along_tree(middle, end), out=None)

    def work(plan, send):
        parts = {subtree: along_tree(*subtree) for subtree in plan.subtrees}
        owned, piece = yield from reduce_scatter(plan, size, parts, combine, send)
        out = np.zeros_like(leaf(0))
        if piece is not None:
            out[owned] = piece
        yield from copy_pieces(plan.returning(size, wanted), plan.own, out, send)
        return out

    return work, along_tree


def spreading(size, held):
    def work(plan, send):
        out = np.full(size, -1)
        for start, stop in held.get(plan.own, ()):
            out[start:stop] = range(start, stop)
        yield from copy_pieces(plan.spreading(size, held), plan.own, out, send)
        return out

    return work


any_hosts = st.lists(st.integers(0, 11), min_size=1, max_size=24).map(lambda hosts: dict(enumerate(hosts)))
any_hosts |= st.integers(9, 20).map(lambda count: dict.fromkeys(range(count), 0))


@given(any_hosts, st.integers(1, 40), st.data())
def test_each_process_gets_the_items_that_it_wants_combined_along_the_tree(hosts, size, data):
    sources = data.draw(st.lists(st.sampled_from(list(hosts)), min_size=1, max_size=30))
    spans = st.lists(st.tuples(st.integers(0, size), st.integers(0, size)).map(sorted).map(tuple), max_size=2)
    wanted = data.draw(st.none() | st.dictionaries(st.sampled_from(list(hosts)), spans))

    def leaf(place):
        return np.array([f"{place}.{item}" for item in range(size)], object)

    work, along_tree = reducing(size, leaf, lambda left, right, out: "(" + left + " " + right + ")", wanted)
    right = along_tree(0, len(sources))
    for process, got in carried_out(hosts, sources, work)[0].items():
        for start, stop in [(0, size)] if wanted is None else wanted.get(process, ()):
            assert list(got[start:stop]) == list(right[start:stop])


@given(any_hosts, st.data())
def test_each_item_is_spread_to_all_from_whoever_holds_it(hosts, data):
    held, size = {}, 0
    for process, length in data.draw(st.lists(st.tuples(st.sampled_from(list(hosts)), st.integers(1, 30)), min_size=1)):
        held.setdefault(process, []).append((size, size := size + length))
    results, items, _ = carried_out(hosts, [0], spreading(size, held))
    assert all(list(got) == list(range(size)) for got in results.values())
    assert max(items.values(), default=0) <= 3 * size + len(hosts)


@pytest.mark.parametrize(
    ("hosts", "per_host", "tasks", "most_arrays"),
    [(4, 8, 32, 1.94), (8, 1, 24, 2.63), (16, 8, 256, 2), (7, 3, 21, 2.9)],
)
def test_in_an_allreduce_a_process_sends_about_two_arrays_in_few_messages(hosts, per_host, tasks, most_arrays):
    count, size = hosts * per_host, 2688
    work, _ = reducing(size, lambda place: np.ones(size), np.add)
    sources = [task * count // tasks for task in range(tasks)]
    _, items, messages = carried_out({process: process // per_host for process in range(count)}, sources, work)
    assert max(items.values()) <= most_arrays * size
    assert max(messages.values()) <= 30


def test_a_broadcast_costs_its_root_less_than_two_arrays_and_an_allgather_no_more_than_it_must():
    hosts = {process: process // 8 for process in range(32)}
    assert max(carried_out(hosts, [5], spreading(3200, {5: [(0, 3200)]}))[1].values()) < 2 * 3200
    held = {process: [(100 * at, 100 * at + 100)] for at, process in enumerate(PiecePlan(hosts, [0], 0).processes)}
    assert set(carried_out(hosts, [0], spreading(3200, held))[1].values()) == {31 * 100}
