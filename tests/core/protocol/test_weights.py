"""Tasks of unequal work are shared evenly, and move only when that pays."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.balance import Report, joined
from taskgraph.core.protocol.moves import moved
from taskgraph.core.protocol.placement import assign, relocate
from taskgraph.core.protocol.reasons import Rebalance, decode_reason, encode_reason
from taskgraph.core.protocol.task_ranges import runs
from taskgraph.core.protocol.weights import PIECES, TOLERANCE, by_weight, coarse, even_out, heaviest_load, onto_idle

some_weights = st.lists(st.integers(0, 1000), min_size=1, max_size=40).filter(any)


def longest_first(weights, ranks):
    work = [0] * ranks
    for weight in sorted(weights, reverse=True):
        work[work.index(min(work))] += weight
    return max(work)


@given(some_weights, st.integers(1, 6))
def test_the_busiest_rank_has_about_as_much_as_with_the_longest_task_first(weights, ranks):
    primaries = by_weight(weights, ranks)
    assert set(primaries) <= set(range(ranks))
    assert heaviest_load(primaries, weights) <= (TOLERANCE + 1 / PIECES) * longest_first(weights, ranks) + 1e-6


@given(st.integers(1, 300), st.integers(1, 6))
def test_equal_tasks_stay_in_blocks(tasks, ranks):
    primaries = by_weight([1] * tasks, ranks)
    assert list(primaries) == sorted(primaries)


def test_only_the_excess_of_a_rank_moves():
    before = [0] * 12 + [1] * 10 + [2] * 8
    after = even_out(before, [1] * 30, range(3))
    assert [(old, new) for old, new in zip(before, after, strict=True) if old != new] == [(0, 2), (0, 2)]


def test_many_tasks_make_a_short_layout_and_short_weights():
    rng = random.Random(1)
    weights = [rng.paretovariate(1.5) for _ in range(50_000)]
    primaries = by_weight(weights, 4)
    assert heaviest_load(primaries, weights) < 1.05 * sum(weights) / 4
    assert max(len(runs(primaries)), len(runs(coarse(weights, 4)))) <= 4 * PIECES


def test_the_tasks_of_a_dead_rank_go_where_there_is_least_work_and_a_snapshot():
    hosts = ["a", "a", "a", "b"]
    before = assign(6, hosts, 0, "buddy", [0, 0, 0, 1, 2, 3])
    live = {rank: host for rank, host in enumerate(hosts) if rank}
    after = relocate(before, live, [{"a"}] * 5 + [{"b"}], 0, "buddy", [1, 6, 1, 8, 2, 1])
    assert after.primaries == (1, 2, 2, 1, 2, 3)


@given(st.lists(st.integers(0, 5), min_size=1, max_size=12), st.integers(0, 2))
def test_a_move_takes_at_most_two_steps_and_leaves_as_many_backups_on_other_hosts(primaries, backups):
    host_of = dict(enumerate("aabbcc"))
    layout, move = assign(len(primaries), list(host_of.values()), backups, "buddy"), Rebalance(tuple(primaries), ())
    for _ in range(2):
        holders = [{host_of[rank] for rank in replicas} for replicas in layout.replicas]
        layout = moved(layout, move, host_of, holders, backups, "buddy")
        assert all(host_of[rank] in holding for rank, holding in zip(layout.primaries, holders, strict=True))
    assert layout.primaries == move.primaries
    assert all(len(ranks) == len({host_of[rank] for rank in ranks}) == backups + 1 for ranks in layout.replicas)


def test_a_move_and_a_report_come_back_as_they_were_sent():
    move = Rebalance((0, 0, 2), (5, 5, 1), "why")
    assert decode_reason(encode_reason(move)) == move
    with pytest.raises(ValueError, match="not a move"):
        decode_reason(b"junk")
    report = Report.decode(joined([Report([3], [0.5], True, 2.0), Report([1], [0.25], False, 1.0)]).encode())
    assert (list(report.tasks), list(report.seconds)) == ([3, 1], [0.5, 0.25])
    assert (report.is_protected, report.setup_s) == (False, 2.0)


@given(st.lists(st.integers(1, 9), min_size=1, max_size=30), st.integers(1, 4), st.integers(1, 4), st.data())
def test_only_movable_tasks_go_to_idle_ranks_and_no_rank_gets_busier_than_the_busiest(weights, working, idle, data):
    before = [data.draw(st.integers(0, working - 1)) for _ in weights]
    movable = sorted(data.draw(st.sets(st.integers(0, len(weights) - 1))))
    after = onto_idle(before, weights, movable, range(working, working + idle))
    assert all(
        new == old or (task in movable and new >= working)
        for task, (old, new) in enumerate(zip(before, after, strict=True))
    )
    assert heaviest_load(after, weights) <= heaviest_load(before, weights)


def test_a_slow_rank_gets_less_work_and_a_very_slow_one_none():
    blocks = [0] * 6 + [1] * 6
    assert sorted(even_out(blocks, [1.0] * 12, [0, 1], {1: 2.0})) == [0] * 8 + [1] * 4
    assert even_out(blocks, [1.0] * 12, [0, 1], {1: 20.0}) == (0,) * 12
