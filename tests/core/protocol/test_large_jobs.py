"""What each sidecar of a job gets and does must not grow with the job."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.config import Placement
from taskgraph.core.program_needs import OF_RUN, OF_STEPS
from taskgraph.core.protocol import crowds, etcd_keys
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import Decided, HostSilent, RankDead
from taskgraph.core.protocol.failover import DECIDERS, Failover, FenceAndPublish, HostState, Over, Transact, Wait
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.stopping import StopRequested
from taskgraph.core.protocol.strength import same_hosts
from taskgraph.core.protocol.tombstone import Evidence, Tombstone
from taskgraph.ids import SidecarId
from taskgraph.launch.mpirun import srun_line


def first(ranks: int, per_host: int, placement: Placement = "buddy") -> Decision:
    hosts = [f"n{rank // per_host}" for rank in range(ranks)]
    return initial_decision(dict(enumerate(hosts)), assign(ranks, hosts, 1, placement))


def sidecar(decision: Decision, host: str, rank: int | None = None, needs=OF_RUN) -> Failover:
    failover = Failover(SidecarId(attempt_id="run", host=host, rank=rank), backups=1, placement="buddy", needs=needs)
    failover.process([Decided(decision)])
    return failover


def death(*ranks: int) -> list[RankDead]:
    return [RankDead(rank, Tombstone(ranks, Evidence.PROCESS, "a test")) for rank in ranks]


def test_as_few_sidecars_get_the_inventories_in_a_large_job_as_in_a_small_one():
    def deciders(decision: Decision) -> int:
        return sum(sidecar(decision, host, rank).decides for rank, host in decision.host_of.items())

    assert deciders(first(8 * DECIDERS, 8)) == deciders(first(64 * DECIDERS, 8)) > 0


def test_a_sidecar_takes_the_place_of_one_that_decides_and_dies():
    failover = sidecar(first(4 * DECIDERS, 2), f"n{DECIDERS}")
    assert not failover.decides
    failover.process(death(0, 1))
    assert failover.decides


@pytest.mark.parametrize(("over", "is_lost"), [(None, True), (Over(0, 0), False)])
def test_with_steps_the_first_host_ends_the_attempt_without_waiting_for_the_others(over: Over | None, is_lost: bool):
    failover = sidecar(first(6, 2), "n0", needs=OF_STEPS)
    assert FenceAndPublish(1) in failover.process(death(5))
    (action,) = failover.publish(1, HostState((), over=over))
    assert isinstance(action, Transact)
    assert Ending.decode(action.write.entries[etcd_keys.STATUS]).lost == is_lost


@pytest.mark.parametrize("ranks", [512, 16_000])
def test_sidecars_far_back_in_line_do_not_report_a_host_before_the_first_report_can_have_reached_them(ranks: int):
    (action,) = sidecar(first(ranks, 32), f"n{DECIDERS}").process([HostSilent("n15")])
    assert isinstance(action, Wait)
    assert action.delay_s >= crowds.spread_s(ranks)


@pytest.mark.slow
def test_the_decision_and_the_tombstone_of_a_large_job_are_small():
    decision = first(16_000, 128)
    assert len(decision.encode()) < 2000
    assert Decision.decode(decision.encode()) == decision
    assert len(Tombstone(decision.ranks_of["n100"], Evidence.LEASE, "a test").encode()) < 100


def test_a_signal_to_all_ranks_makes_one_event_and_a_second_signal_another():
    def key(rank: int, count: int) -> tuple[str, ...]:
        write = etcd_keys.request_stop(StopRequested(rank, "it received SIGUSR1", count))
        assert write.absent == tuple(write.entries)
        return write.absent

    assert key(0, 1) == key(1, 1) != key(1, 2)


@given(st.integers(1, 100_000))
def test_a_lease_outlasts_its_renewal_by_the_slowest_call(ranks: int):
    assert crowds.lease_s(3.0, ranks) * 2 / 3 >= crowds.operation_s(ranks, crowds.lease_s(3.0, ranks)) - 1e-9
    assert crowds.lease_s(2.0, min(ranks, 2000)) == 2.0


def test_a_long_lease_gives_a_slow_etcd_more_time_for_each_call():
    assert [crowds.operation_s(128, lease_s) for lease_s in (3.0, 30.0)] == [2.0, 10.0]


NAMES = st.lists(st.from_regex(r"(u@)?[aAb](\.[ab]){0,2}( on x)?", fullmatch=True), unique=True, max_size=6)


@given(NAMES, NAMES)
def test_hosts_are_matched_with_names_as_if_each_pair_were_compared(hosts: list[str], names: list[str]):
    def is_same(*both: str) -> bool:
        short, long = sorted((one.removesuffix(" on x").removeprefix("u@").lower() + "." for one in both), key=len)
        return long.startswith(short)

    found = {host: sorted(some) for host, some in same_hosts(hosts, names).items()}
    assert found == {host: sorted(name for name in names if is_same(host, name)) for host in hosts}


def test_the_arguments_of_srun_fit_the_limit_of_the_kernel_and_still_place_each_rank():
    ranks_of = {f"nid{host:06d}": 8 + host % 2 for host in range(4000)}
    line = srun_line("srun", ranks_of, 1, [], ["true"])
    assert max(map(len, line)) < 128 << 10
    file = next(word.removeprefix("--nodelist=") for word in line if word.startswith("--nodelist="))
    assert Counter(Path(file).read_text().split()) == ranks_of
