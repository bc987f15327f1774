"""What a sidecar does periodically: it shows the progress of the job, and renews the lease of its host."""

from __future__ import annotations

from collections import Counter

import pytest

from taskgraph.core.engine.sidecar.periodic import TICK_S, HostLease, Schedule, Show
from taskgraph.core.protocol.tombstone import STOPPED_S
from taskgraph.core.watch.sampler import next_sample_s
from taskgraph.errors import UsageError
from tests.helpers.coordinators.memory import MemoryCoordinator
from tests.helpers.sidecar_bench import ME, RUN, Bench


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_person_is_shown_how_far_the_job_is_by_the_rank_that_is_its_root(bench: Bench) -> None:
    shown, reached = [], [None]
    sidecar = bench.sidecar(0, periodic=[Show(lambda: reached[-1], shown.append)])
    bench.pass_time(2)
    sidecar.run_once(0)
    assert shown == []
    reached.append(7)
    for _ in range(30):
        bench.pass_time(0.1)
        sidecar.run_once(0)
    assert set(shown) == {7}
    assert 15 <= len(shown) <= 30


def test_a_host_is_there_as_long_as_its_lease_is_renewed_and_gone_at_the_close(bench: Bench) -> None:
    keeper = bench.sidecar(None, periodic=[HostLease("n1", ME, 3.0)])
    keeper.run_once(0)
    for _ in range(30):
        bench.pass_time(0.5)
        keeper.run_once(0)
        assert bench.read("hosts/n1") is not None
    keeper.close()
    assert bench.read("hosts/n1") is None


def test_a_host_whose_lease_expired_comes_back(bench: Bench) -> None:
    keeper = bench.sidecar(None, periodic=[HostLease("n1", ME, 3.0)])
    keeper.run_once(0)
    bench.pass_time(10)
    assert bench.read("hosts/n1") is None
    keeper.run_once(0)
    assert bench.read("hosts/n1") is not None


def test_a_host_whose_ranks_are_all_stopped_is_not_there_but_keeps_the_name_of_the_job(bench: Bench) -> None:
    stopped = [True]
    keeper = bench.sidecar(None, periodic=[HostLease("n1", ME, 3.0, lambda: stopped[-1])])
    keeper.run_once(0)
    for _ in range(2 * round(STOPPED_S)):
        assert bench.read("hosts/n1") is not None
        bench.pass_time(0.5)
        keeper.run_once(0)
    bench.pass_time(1)
    keeper.run_once(0)
    assert bench.read("hosts/n1") is None
    keeper.run_once(0)
    assert keeper.hosts == frozenset()
    with pytest.raises(UsageError, match="alive on n1"):
        MemoryCoordinator(bench.store).claim("another run")
    stopped.append(False)
    bench.pass_time(1)
    keeper.run_once(0)
    assert set(bench.main.read("hosts/")) == {"hosts/n1"}


def test_a_lease_that_ends_before_it_is_used_is_asked_for_again(bench: Bench) -> None:
    lease = HostLease("n1", ME, 3.0)
    coordinator = MemoryCoordinator(bench.store, RUN)
    grant = coordinator.grant

    def grant_then_sleep(ttl_s: float) -> int:
        granted = grant(ttl_s)
        bench.pass_time(10)
        coordinator.grant = grant  # type: ignore[method-assign]
        return granted

    coordinator.grant = grant_then_sleep  # type: ignore[method-assign]
    assert lease.run(coordinator, bench.clock()) < 1
    assert bench.read("hosts/n1") is None
    assert lease.run(coordinator, bench.clock()) == 1
    assert bench.read("hosts/n1") is not None


def test_a_unit_knows_which_hosts_hold_their_lease(bench: Bench) -> None:
    sidecar = bench.sidecar()
    first = bench.main.grant(3.0)
    bench.main.write({"hosts/n2": b"{}"}, lease=first)
    sidecar.run_once(0)
    assert sidecar.hosts == frozenset({"n2"})
    bench.main.revoke(first)
    sidecar.run_once(0)
    assert sidecar.hosts == frozenset()


@pytest.mark.parametrize("began", [0.0, 0.13, 0.49, 7.77])
def test_ranks_run_their_tasks_at_the_same_times_of_day_and_never_late(bench: Bench, began: float) -> None:
    ran: list[float] = []
    bench.clock.now += began
    task = Show(lambda: ran.append(bench.clock.now + 0.2), print)
    schedule = Schedule([task], bench.clock, lambda: bench.clock.now + 0.2)
    while len(ran) < 5:
        wait_s = schedule.run_once(bench.main, True, 60.0)
        assert wait_s <= Show.ASK_AGAIN_S
        bench.pass_time(wait_s + 1e-4)
    assert all(at % TICK_S < 1e-3 for at in ran[1:])


def test_ranks_are_sampled_at_the_same_moments_which_favor_no_part_of_a_period() -> None:
    starts = [1.8e9 + period / 4 for period in range(2000)]
    moments = [start + next_sample_s(start, 0.25) for start in starts]
    assert [start + 0.2 + next_sample_s(start + 0.2, 0.25) for start in starts] == pytest.approx(moments, abs=1e-5)
    tenths = Counter(int(moment % 0.25 * 40) for moment in moments)
    assert all(140 < tenths[tenth] < 260 for tenth in range(10))
