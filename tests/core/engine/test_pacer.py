"""How a rank of a graph votes on snapshots, on a clock that the test moves."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace

import pytest

from taskgraph._native.epochs import pacer
from taskgraph._native.tasks.repeats import ReplicasBase
from taskgraph.config import Config
from taskgraph.core.engine.worker.job_warnings import report_pace
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan, Vote
from taskgraph.thresholds import CALLS_BYTES, SMALL_BYTES, SMALL_TASKS

LARGE = SMALL_BYTES + 1


class Replicas(ReplicasBase):
    def __init__(self, replicas):
        self.all, self.primaries = replicas, [replica for replica in replicas if replica.context is not None]

    def __iter__(self):
        return iter(self.all)

    def watched_bytes(self):
        return 0


@pytest.fixture
def run(monkeypatch):
    """Return a function that runs the epochs of one rank, and returns the boundary and the time of each snapshot."""

    def run(
        epochs,
        epoch_s,
        cost_s,
        *,
        nbytes=LARGE,
        tasks=1,
        calls=lambda epoch: 0,
        wanted=(),
        arrays=True,
        backed_up=0,
        others=Vote.CHEAP,
        decision=None,
        committed=False,
        **options,
    ):
        now = spent_s = 0.0
        monkeypatch.setattr(pacer, "monotonic", lambda: now)
        state = {"nbytes": nbytes, "has_only_arrays": arrays, "overrides_committed": committed}
        primaries = [SimpleNamespace(id=task, context=object(), **state) for task in range(tasks)]
        replicas, member = (
            Replicas([*primaries, SimpleNamespace(nbytes=backed_up, context=None)]),
            SimpleNamespace(has_backups=False, decision=decision),
        )
        config = Config(name="paced", num_tasks=tasks, **options)
        voter = pacer.Pacer(config, member, replicas, lambda: spent_s, report_pace)
        voter.adopted()
        plan, snapshots = SnapshotPlan(None).resumed(-1, 0), {}
        for epoch in range(epochs):
            now += epoch_s(epoch) if callable(epoch_s) else epoch_s
            replicas.call_bytes += calls(epoch)
            saves = plan.is_due(epoch + 1)
            vote = max(others, voter.vote(epoch + 2, saves, epoch + 2 in wanted))
            plan = plan.after(epoch + 2, vote)
            if saves or vote == Vote.OVERDUE:
                now, spent_s, snapshots[epoch + 1] = now + cost_s, spent_s + cost_s, now + cost_s
        return snapshots

    return run


def longest_gap_s(snapshots):
    return max(after - before for before, after in pairwise(snapshots.values()))


@pytest.mark.parametrize(("nbytes", "tasks"), [(LARGE, 1), (8, SMALL_TASKS + 1)])
def test_snapshots_take_one_percent_of_the_time(run, nbytes, tasks):
    assert 98 <= len(run(10_000, 0.01, 0.01, nbytes=nbytes, tasks=tasks)) <= 104


def test_objects_are_paced_by_their_cost_however_small_they_are(run):
    assert 98 <= len(run(10_000, 0.01, 0.01, nbytes=8, arrays=False)) <= 104


def test_a_rank_that_only_stores_large_copies_paces_the_job_too(run):
    assert 98 <= len(run(10_000, 0.01, 0.01, nbytes=0, backed_up=1 << 20)) <= 104


@pytest.mark.parametrize("max_lost_s", [None, 60])
def test_so_is_small_state(run, max_lost_s):
    assert 95 <= len(run(10_000, 1e-5, 1e-5, nbytes=SMALL_BYTES, max_lost_s=max_lost_s)) <= 105


def test_but_it_is_saved_every_few_milliseconds_whatever_that_costs(run):
    assert 0.003 < longest_gap_s(run(10_000, 1e-5, 1e-3, nbytes=8)) < 0.005


def test_and_after_a_long_epoch_that_nobody_has_expected(run):
    assert {51, 778} <= run(1000, lambda epoch: 5.0 if epoch in (50, 777) else 1e-6, 1e-4, nbytes=8).keys()


@pytest.mark.parametrize("every", [10, 1000, 7777])
def test_and_after_each_epoch_with_a_call_now_and_then(run, every):
    snapshots = run(20_000, 1e-5, 1e-4, nbytes=8, calls=lambda epoch: epoch % every == 0)
    assert set(range(1, 20_001, every)) <= snapshots.keys()


@pytest.mark.parametrize(
    "why",
    [
        {"faults": "kill rank=1 epoch=70 phase=snapshot"},
        {"faults": "seed=3"},
        {"decision": SimpleNamespace(retry=object(), recording=None, boundary=0)},
    ],
)
def test_and_after_each_epoch_for_a_retry_or_a_fault_that_needs_it(run, why):
    assert list(run(100, 1e-5, 1e-4, nbytes=8, **why)) == list(range(1, 101))


def test_calls_in_each_epoch_make_it_paced(run):
    assert len(run(10_000, 1e-5, 1e-4, nbytes=8, calls=lambda epoch: 1)) < 20


def test_a_large_state_is_saved_in_each_epoch_if_epochs_are_long(run):
    assert set(run(100, 60.0, 0.1)) >= set(range(3, 101))


def test_the_loss_is_bounded_and_the_job_says_what_that_costs(run, capsys):
    assert 8 < longest_gap_s(run(2000, 0.1, 1.0, max_lost_s=10)) <= 10
    assert capsys.readouterr().err.count("a failure costs at most 10 s of work") == 1


def test_a_limit_that_cannot_be_met_is_a_warning(run, caplog):
    run(20, 60.0, 1.0, max_lost_s=10)
    assert caplog.text.count("max_lost_s=10 cannot be met") == 1


@pytest.mark.parametrize(("nbytes", "cost_s"), [(8, 100.0), (LARGE, 0.01)])
def test_a_call_waits_for_a_second_if_the_state_is_small_or_cheap(run, nbytes, cost_s):
    snapshots = run(600, 1 / 64, cost_s, nbytes=nbytes, calls=lambda epoch: epoch == 500, others=Vote.LATER)
    assert list(snapshots) in ([1, 500 + 64], [1, 501 + 64])


@pytest.mark.parametrize("who", [{"calls": lambda epoch: 1}, {"others": Vote.WANTED}], ids=["this rank", "another"])
def test_calls_in_each_epoch_let_a_large_state_take_two_percent_of_the_time(run, who):
    assert 98 <= len(run(10_000, 0.25, 0.5, **who)) <= 105


def test_so_does_a_task_that_overrides_committed(run):
    assert 98 <= len(run(10_000, 0.25, 0.5, committed=True)) <= 105


def test_with_small_state_it_gets_each_epoch(run):
    assert list(run(100, 1e-3, 1e-5, nbytes=8, committed=True)) == list(range(1, 101))


def test_large_calls_do_not_wait(run):
    assert list(run(100, 0.001, 100.0, calls=lambda epoch: CALLS_BYTES * (epoch == 50))) == [1, 52]


def test_a_checkpoint_gets_its_boundary(run):
    assert list(run(100, 0.001, 100.0, wanted=(40, 41))) == [1, 40, 41]
