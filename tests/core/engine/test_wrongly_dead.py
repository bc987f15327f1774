"""Who only sleeps is not declared dead; a rank that was, and is not, does no harm and leaves."""

from __future__ import annotations

import os
import signal

import pytest

from taskgraph.core.etcd.client import EtcdCoordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.tombstone import Evidence, Tombstone
from taskgraph.testing.leftovers import processes
from tests.helpers.fates import LIMIT_S, PROGRAM, assert_right
from tests.helpers.kept_machine import until

pytest_plugins = ["tests.helpers.etcd_fixtures"]


def in_etcd(own_etcd, **env):
    """Return the environment of a job whose keys are in that etcd, and a way to read them."""
    env = {f"TASKGRAPH_{name}": value for name, value in env.items()}
    keys = EtcdCoordinator(own_etcd.access, "sleeper")
    return {"JOB": "sleeper", "TASKGRAPH_ETCD": own_etcd.server.endpoint, **env}, keys


def signal_all(pids, number) -> None:
    for pid in pids:
        os.kill(pid, number)


@pytest.mark.soak
def test_a_job_goes_on_when_its_keeper_or_all_its_ranks_have_slept(mpirun, own_etcd):
    env, keys = in_etcd(own_etcd, LEASE_S="2")
    job = mpirun.start(PROGRAM, ranks=3, args=[300, 0.04], env=env, ulfm=True)
    job.wait_for_line("epoch 5$", LIMIT_S)
    hosts = set(keys.read(etcd_keys.HOSTS))
    assert len(hosts) == 1
    keepers = [one.pid for one in processes(job.marker) if "keeper" in one.command]
    signal_all(keepers, signal.SIGSTOP)
    until(lambda: not keys.read(etcd_keys.HOSTS), "the lease has run out")
    signal_all(keepers, signal.SIGCONT)
    until(lambda: set(keys.read(etcd_keys.HOSTS)) == hosts, "the lease is back")
    ranks = job.ranks().values()
    signal_all(ranks, signal.SIGSTOP)  # as Ctrl-Z under mpirun does
    until(
        lambda: set(keys.read(etcd_keys.HOSTS)) == {f"{host}/stopped" for host in hosts},
        "all ranks are seen to be stopped",
    )
    signal_all(ranks, signal.SIGCONT)
    done = job.finish(LIMIT_S)
    keys.close()
    assert_right(done, 300)
    assert done.status == 0
    assert "lost" not in done.stderr


def test_a_job_all_of_whose_ranks_are_declared_dead_does_not_end_with_status_0(mpirun, own_etcd):
    env, keys = in_etcd(own_etcd)
    job = mpirun.start(PROGRAM, ranks=2, args=[2000, 0.02], env=env, ulfm=True)
    job.wait_for_line("epoch 5$", LIMIT_S)
    said = etcd_keys.declare_dead(Tombstone((0, 1), Evidence.PEER, "a test"))
    writer = EtcdCoordinator(own_etcd.access, "sleeper", keys.read()[etcd_keys.RUN].decode())
    assert writer.write(said.entries, absent=said.absent)
    done = job.finish(LIMIT_S)
    writer.close()
    keys.close()
    assert done.status == 1
    assert done.stderr.count("no rank is left: ranks 0, 1: MPI reports it as failed, says a test") == 1, done


@pytest.mark.soak
def test_a_rank_that_was_stopped_and_replaced_leaves_when_it_goes_on(mpirun):
    job = mpirun.start(PROGRAM, ranks=3, args=[25, 0.1, f"1:5:signal={signal.SIGSTOP}"], ulfm=True)
    job.wait_for_line("phase=restored", LIMIT_S)
    os.kill(job.ranks()[1], signal.SIGCONT)
    job.wait_for_line("this rank is exiting: it was declared dead", LIMIT_S)
    done = job.finish(LIMIT_S)
    assert_right(done, 25)
    assert "rank 1 status" not in done.stdout


@pytest.mark.soak
def test_a_rank_that_is_cut_off_from_etcd_hears_over_mpi_that_it_is_dead(mpirun):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_LEASE_S": "2"}
    job = mpirun.start(PROGRAM, ranks=3, args=[50, 0.1, "1:5:cut"], env=env, ulfm=True)
    keeper = int(job.wait_for_line(r"keeper (\d+)", LIMIT_S)[1])
    try:
        job.wait_for_line("its host stopped responding", LIMIT_S)
        job.wait_for_line("this rank is exiting: rank 0 reports that the job has moved on without it", LIMIT_S)
    finally:
        os.kill(keeper, signal.SIGCONT)
    done = job.finish(LIMIT_S)
    assert_right(done, 50)
    assert "rank 1 status" not in done.stdout


@pytest.mark.soak
def test_a_rank_that_is_cut_off_from_etcd_hears_over_mpi_that_the_job_has_failed(mpirun):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_LEASE_S": "60"}
    job = mpirun.start(PROGRAM, ranks=3, args=[90, 0.1, "1:5:cut", "0:9:raise"], env=env, ulfm=True)
    keeper = int(job.wait_for_line(r"keeper (\d+)", LIMIT_S)[1])
    try:
        job.wait_for_line("rank 1 status 1", LIMIT_S)
    finally:
        os.kill(keeper, signal.SIGCONT)
    done = job.finish(LIMIT_S)
    assert "an error of the user" in done.stderr
    assert sorted(line.split(" ", 1)[1] for line in done.stdout.splitlines() if "status" in line) == [
        f"rank {rank} status 1" for rank in range(3)
    ]
