"""Who runs what, and who holds the copies."""

from __future__ import annotations

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.placement import assign, on_node, relocate
from taskgraph.core.protocol.weights import PIECES

hosts = st.integers(1, 5).flatmap(lambda n: st.lists(st.sampled_from("ABCDE"[:n]), min_size=1, max_size=12))
placements = st.sampled_from(["buddy", "dedicated"])
tasks = st.integers(1, 30)
wanted = st.integers(0, 4)


@given(tasks, hosts, wanted, placements)
def test_every_task_has_its_replicas_on_different_ranks(num_tasks, hosts, backups, placement):
    layout = assign(num_tasks, hosts, backups, placement)
    assert len(layout.replicas) == num_tasks
    for ranks in layout.replicas:
        assert len(set(ranks)) == len(ranks) <= 1 + backups
        assert all(0 <= rank < len(hosts) for rank in ranks)


@given(tasks, hosts, wanted)
def test_every_task_gets_as_many_backups_as_there_are_other_ranks(num_tasks, hosts, backups):
    layout = assign(num_tasks, hosts, backups, "buddy")
    assert {len(ranks) for ranks in layout.replicas} == {1 + min(backups, len(hosts) - 1)}
    assert layout.fewest_backups() == min(backups, len(hosts) - 1)


@given(tasks, hosts, wanted)
def test_replicas_go_to_different_hosts_as_far_as_there_are_any(num_tasks, hosts, backups):
    layout = assign(num_tasks, hosts, backups, "buddy")
    for ranks in layout.replicas:
        assert len({hosts[rank] for rank in ranks}) == min(len(ranks), len(set(hosts)))


@given(tasks, hosts, wanted)
def test_tasks_are_spread_evenly_and_neighbours_lie_close(num_tasks, hosts, backups):
    layout = assign(num_tasks, hosts, backups, "buddy")
    primaries = [layout.primary(task) for task in range(num_tasks)]
    counts = Counter(primaries)
    assert max(counts.values()) - min(counts.get(rank, 0) for rank in range(len(hosts))) <= 1
    assert primaries == sorted(primaries)


@given(tasks, st.integers(2, 12), wanted)
def test_dedicated_backups_run_no_task(num_tasks, ranks, backups):
    layout = assign(num_tasks, ["here"] * ranks, backups, "dedicated")
    workers = max(1, ranks // (1 + backups))
    assert all(replicas[0] < workers for replicas in layout.replicas)
    if workers < ranks:
        assert all(rank >= workers for replicas in layout.replicas for rank in replicas[1:])


@given(tasks, hosts, wanted, placements)
def test_a_rank_knows_what_it_runs_and_what_it_backs_up(num_tasks, hosts, backups, placement):
    layout = assign(num_tasks, hosts, backups, placement)
    for rank in range(len(hosts)):
        assert layout.primaries_of(rank) == tuple(t for t in range(num_tasks) if layout.replicas[t][0] == rank)
        assert layout.backups_of(rank) == tuple(t for t in range(num_tasks) if rank in layout.replicas[t][1:])


def test_backups_are_spread_over_the_ranks():
    layout = assign(8, ["A", "A", "B", "B"], 1, "buddy")
    assert Counter(ranks[1] for ranks in layout.replicas) == {0: 2, 1: 2, 2: 2, 3: 2}


@given(st.integers(PIECES, 3000), st.integers(2, 6), st.integers(1, 2), placements)
def test_many_tasks_are_placed_in_few_pieces(num_tasks, ranks, backups, placement):
    hosts = [f"h{rank}" for rank in range(ranks)]
    before = assign(num_tasks, hosts, backups, placement)
    live = {rank: host for rank, host in enumerate(hosts) if rank != 0}
    holders = [frozenset(live[rank] for rank in replicas if rank in live) for replicas in before.replicas]
    after = relocate(before, live, holders, backups, placement)
    assert len(before.runs) <= PIECES * ranks
    assert len(after.runs) <= 2 * PIECES * ranks


@pytest.mark.parametrize(
    ("num_tasks", "ranks", "primaries"),
    [(4, 2, (0, 0, 1, 1)), (3, 3, (0, 1, 2)), (2, 4, (0, 2)), (5, 2, (0, 0, 0, 1, 1)), (1, 8, (0,))],
)
def test_fewer_as_many_and_more_ranks_than_tasks(num_tasks, ranks, primaries):
    layout = assign(num_tasks, ["here"] * ranks, 0, "buddy")
    assert tuple(layout.primary(task) for task in range(num_tasks)) == primaries


@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize("dead", range(4))
def test_a_spare_takes_over_before_a_backup_that_has_work_of_its_own(backups, dead):
    before = assign(3, ["a"] * 4, backups, "buddy")
    after = relocate(before, {rank: "a" for rank in range(4) if rank != dead}, [{"a"}] * 3, backups, "buddy")
    assert after.load == 1


@given(st.lists(st.integers(0, 2), min_size=2, max_size=8), st.integers(1, 20), st.integers(1, 2), st.data())
def test_each_task_is_on_two_nodes_while_there_are_two(nodes, tasks, backups, data):
    hosts = [on_node(f"pod-{rank}", f"node-{node}") for rank, node in enumerate(nodes)]
    layout = assign(tasks, hosts, backups, "buddy")
    dead = data.draw(st.sampled_from(range(len(hosts))))
    live = {rank: host for rank, host in enumerate(hosts) if rank != dead}
    holders = [{live[rank] for rank in ranks if rank in live} for ranks in layout.replicas]
    for one, host_of in ((layout, dict(enumerate(hosts))), (relocate(layout, live, holders, backups, "buddy"), live)):
        least = min(2, len({nodes[rank] for rank in host_of}))
        assert all(len({nodes[rank] for rank in ranks}) >= least for ranks in one.replicas)


def fatal_share(layout, host_of):
    """Return the share of the pairs of hosts that have all replicas of a task."""
    pairs = {frozenset(host_of[rank] for rank in ranks) for _, ranks in layout.runs}
    return len(pairs) / math.comb(len(set(host_of.values())), 2)


@pytest.mark.parametrize("placement", ["buddy", "dedicated"])
def test_the_loss_of_two_of_many_hosts_is_rarely_fatal_also_after_failures(placement):
    host_of = {rank: f"h{rank // 2}" for rank in range(256)}
    layout = assign(256 * 16, list(host_of.values()), 1, placement)
    assert fatal_share(layout, host_of) < 0.07
    for lost in ("h64", "h3", "h100", "h31"):
        host_of = {rank: host for rank, host in host_of.items() if host != lost}
        holders = [{host_of[rank] for rank in ranks if rank in host_of} for ranks in layout.replicas]
        layout = relocate(layout, host_of, holders, 1, placement)
    assert fatal_share(layout, host_of) < 0.1


@pytest.mark.parametrize("num_hosts", [16, 23, 40])
def test_the_hosts_of_a_group_share_the_backups_and_the_work_of_a_lost_one(num_hosts):
    hosts = [f"h{rank // 2}" for rank in range(2 * num_hosts)]
    layout = assign(28 * len(hosts), hosts, 1, "buddy")
    assert max(len(layout.backups_of(rank)) for rank in range(len(hosts))) <= 28 * 1.15
    live = {rank: host for rank, host in enumerate(hosts) if host != "h9"}
    holders = [{live[rank] for rank in ranks if rank in live} for ranks in layout.replicas]
    assert relocate(layout, live, holders, 1, "buddy").load <= 28 * 1.2


@given(st.integers(16, 40), st.integers(1, 3), st.integers(1, 9), placements)
def test_each_group_has_enough_nodes_for_all_backups(num_nodes, per_node, backups, placement):
    hosts = [on_node(f"pod-{rank}", f"node-{rank // per_node}") for rank in range(num_nodes * per_node)]
    for ranks in assign(len(hosts), hosts, backups, placement).replicas:
        assert len({rank // per_node for rank in ranks}) == 1 + backups
