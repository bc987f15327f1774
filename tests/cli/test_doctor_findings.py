"""What the doctor says of the MPI and of ``ucx_recovery``, and that it tries that on this machine's UCX."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from taskgraph.cli.doctor.examination import _Answers, _Jobs
from taskgraph.cli.doctor.facts import Facts, HostFacts, KilledJob, NetworkLink, UcxTrial
from taskgraph.cli.doctor.findings import judge
from taskgraph.launch.supervisor.launch import Launch
from tests.helpers.over_ucx import TCP, needs_own_network

LINK = NetworkLink(hosts=["n1", "n2"], latency_s=1e-6, bytes_per_s=1e10, interface="", rdma_device="mlx5_0")
IN_PLACE = KilledJob(lasted_s=45, rdma_device="mlx5_0")
GOOD = UcxTrial(is_set=False, plain=[LINK, LINK], tolerant=[LINK, replace(LINK, latency_s=1.1e-6)], killed=IN_PLACE)


def finding(trial, locked_bytes=None):
    memory = {"directory": "/dev/shm", "free_bytes": 1 << 40, "filesystem": "tmpfs", "is_emptied_at_logout": False}
    hosts = [
        HostFacts(name=name, open_files=None, locked_bytes=locked_bytes, devices=["InfiniBand (mlx5_0)"], **memory)
        for name in LINK.hosts
    ]
    return next(one for one in judge(Facts(hosts=hosts, link=LINK, ucx=trial)) if one.subject == "UCX recovery")


def test_the_option_is_recommended_with_the_evidence():
    assert finding(GOOD).summary == (
        "recommended: set TASKGRAPH_UCX_RECOVERY=1. A killed rank was survived in place, with RDMA over mlx5_0, and "
        "went on for 45 s; short messages take 1.10 and long ones 1.00 times as long"
    )


@pytest.mark.parametrize(
    ("changes", "locked_bytes", "objection"),
    [
        ({"killed": KilledJob(problem="its result is wrong")}, None, "its result is wrong"),
        ({"killed": KilledJob(relaunch="retry count exceeded")}, None, "did not recover in place: retry count"),
        ({"tolerant": [LINK, replace(LINK, bytes_per_s=5e9)]}, None, "long ones 2.00 times"),
        ({"tolerant": []}, None, "could not be compared"),
        ({}, 8 << 20, "locked memory"),
        ({}, 0, "locked memory"),
    ],
)
def test_one_objection_is_enough_and_is_a_warning_if_the_option_is_set(changes, locked_bytes, objection):
    unset = finding(replace(GOOD, **changes), locked_bytes)
    assert unset.summary.startswith("not recommended") and objection in unset.summary and not unset.problems
    (problem,) = finding(replace(GOOD, is_set=True, **changes), locked_bytes).problems
    assert objection in problem.what and "TASKGRAPH_UCX_RECOVERY=0" in problem.remedy


@pytest.mark.parametrize(
    ("mpi", "hangs"),
    [("5.0.3rc1", True), ("5.0.10", True), ("5.0.11", False), ("4.1.6", False), ("6.0.0", False)],
)
def test_an_open_mpi_whose_shared_memory_can_hang_gets_a_warning(mpi, hangs):
    said = judge(Facts(mpi=f"Open MPI {mpi}", killed=IN_PLACE))[0]
    assert [(one.level, "5.0.11" in one.remedy) for one in said.problems] == [("warning", True)] * hangs


@needs_own_network
def test_the_doctor_kills_a_rank_with_and_without_the_option():
    command = [*TCP.prefix, sys.executable, "-m", "taskgraph", "doctor", "--json"]
    done = subprocess.run(command, env=os.environ | TCP.env, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done
    findings, facts = (json.loads(done.stdout)[key] for key in ("findings", "facts"))
    assert findings["MPI"]["summary"].endswith("by relaunching (ULFM does not work with pml ucx)")
    assert "killed rank was survived in place, with TCP over lo" in findings["UCX recovery"]["summary"]
    assert facts["ucx"]["plain"][0]["interface"] == facts["ucx"]["tolerant"][0]["interface"] == "lo"


@pytest.mark.parametrize(("given", "endpoints"), [({}, "256"), ({"UCX_NUM_EPS": "7"}, "7")])
def test_the_few_ranks_of_its_jobs_get_the_transport_of_the_whole_allocation(given, endpoints):
    slots = {f"n{number}": 64 for number in range(4)}
    launch = Launch(program=["true"], environ=given, options=["--host", ",".join(f"{one}:64" for one in slots)])
    environ = _Jobs(launch, [], slots).environ
    assert (environ["UCX_NUM_EPS"], environ["UCX_NUM_PPN"]) == (endpoints, "64")


def test_a_job_that_has_refused_to_recover_in_place_is_no_evidence_although_it_has_finished(monkeypatch):
    said = "taskgraph: if a rank dies, the job is relaunched: the cache is off\ntaskgraph: fault injected\n"
    answers = _Answers([{"is_right": True, "attempt": 0, "way": {}}], said, "")
    monkeypatch.setattr(_Jobs, "run", lambda *arguments: answers)
    jobs = _Jobs(Launch(program=["true"], environ={}), [], {"here": 3})
    assert jobs.kill_a_rank(in_place=True).relaunch == "the cache is off"
