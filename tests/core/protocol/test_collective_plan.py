"""The plans of all ranks fit together, and give each receiver the same tree of values, wherever the tasks run."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.collective_plan import plan
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.ids import CollectiveId


def tree_of(tasks):
    middle = middle_of(0, len(tasks)) if len(tasks) > 1 else None
    return tasks[0] if middle is None else (tree_of(tasks[:middle]), tree_of(tasks[middle:]))


def carried_out(collective, ranks, per_host):
    """Return what each receiver gets, and how many messages each rank gets."""
    host_of = {rank: f"h{rank // per_host}" for rank in ranks}
    members = {ranks[task] for task in (*collective.sources, *collective.receivers)}
    plans = {rank: plan(collective, ranks, host_of, rank) for rank in members}
    todo = [(rank, index, task) for rank, work in plans.items() for task, index in work.leaves.items()]
    have, messages = {}, Counter()
    while todo:
        rank, index, value = todo.pop()
        assert have.setdefault((rank, index), value) is value, "each part comes once"
        parts, part = plans[rank].parts, plans[rank].parts[index]
        for to in (ranks[task] for task in part.to):
            (at,) = [at for at, one in enumerate(plans[to].parts) if one[:2] == part[:2]]
            assert ranks[plans[to].parts[at].source] == rank != to
            todo.append((to, at, value))
            messages[to] += 1
        halves = [(rank, at) for at, one in enumerate(parts) if one.parent == part.parent is not None]
        if halves and all(half in have for half in halves):
            todo.append((rank, part.parent, tuple(have[half] for half in halves)))
    assert len(have) == sum(len(work.parts) for work in plans.values()), "no rank waits for ever"
    return {task: have[rank, 0] for rank, work in plans.items() for task in work.readers}, messages


@given(st.lists(st.integers(0, 5), min_size=1, max_size=20), st.integers(1, 3), st.data())
def test_each_receiver_gets_the_tree_that_the_ids_fix(ranks, per_host, data):
    tasks = st.integers(0, len(ranks) - 1)
    kind = data.draw(st.sampled_from(["allreduce", "reduce", "broadcast"]))
    group = tuple(sorted(data.draw(st.sets(tasks, min_size=1))))
    collective = CollectiveId(kind, "x", group, None if kind == "allreduce" else data.draw(tasks))
    got, messages = carried_out(collective, ranks, per_host)
    assert got == dict.fromkeys(collective.receivers, tree_of(collective.sources))
    assert kind != "broadcast" or set(messages.values()) <= {1}


def test_a_rank_combines_its_own_tasks_before_it_sends():
    ranks = [task // 8 for task in range(32)]
    assert carried_out(CollectiveId("allreduce", "x", range(32)), ranks, 1)[1] == dict.fromkeys(range(4), 2)
    assert carried_out(CollectiveId("reduce", "x", range(32), 0), ranks, 1)[1] == {0: 2, 2: 1}
