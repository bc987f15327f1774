"""The hosts of a record, with their tasks and backups."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.cli.report.hosts import hosts_of
from taskgraph.core.record.model import RankRecord

RANKS = st.integers(0, 5)


@given(st.lists(st.tuples(RANKS, RANKS), max_size=20))
def test_each_backup_names_the_host_that_runs_its_task(primary_and_backup):
    def held(rank, role):
        return tuple((task, task + 1) for task, pair in enumerate(primary_and_backup) if pair[role] == rank)

    ranks = [
        RankRecord(rank=rank, host=str(rank // 2), tasks=held(rank, 0), backups=held(rank, 1)) for rank in range(6)
    ]
    found = [
        (task, tasks.host, host.name)
        for host in hosts_of(ranks)
        for tasks in host.backups
        for task in range(tasks.start, tasks.stop)
    ]
    assert sorted(found) == [(task, str(a // 2), str(b // 2)) for task, (a, b) in enumerate(primary_and_backup)]


def test_a_lost_rank_runs_no_tasks():
    (host,) = hosts_of(
        [
            RankRecord(rank=0, host="a", tasks=((0, 1), (1, 2))),
            RankRecord(rank=1, host="a", tasks=((5, 6),), is_live=False),
        ]
    )
    assert (host.tasks, host.live, host.lost) == (((0, 2, "a"),), ((0, 1),), ((1, 2),))
