"""What a job on Kubernetes survives, and how it ends. Each result has the bits of a run without failures."""

from __future__ import annotations

import json
import time

import pytest

from taskgraph.core.protocol.keeper_phases import HOLD_S

pytestmark = pytest.mark.timeout(1200)
BOTH_LOOPS = pytest.mark.parametrize("program", ["loop.py", "steps.py"])

# Runs in a pod. It makes credentials of its own, but trusts the agent, so that the refusal is the agent's.
STRANGER = """
import json, os, pathlib, ssl, sys
from taskgraph.launch.kubernetes.identity import PORT, SECRET
from taskgraph.launch.kubernetes.link import CREDENTIALS, Link
from taskgraph.core.etcd.tls import sign_for_peers

other = pathlib.Path("/tmp")
for name, pem in zip(CREDENTIALS, [(SECRET / "ca.crt").read_bytes(), *sign_for_peers()[1:]]):
    (other / name).write_bytes(pem)
for secret, command in ((other, "prted"), (SECRET, "sleep 1")):
    try:
        link = Link.dial(sys.argv[1], PORT, secret)
        link.send(json.dumps({"uid": os.environ["TG_POD_JOB_UID"], "daemon": command}))
        print(link.receive(30))
    except (ConnectionError, ssl.SSLError):
        print("refused")
"""


@BOTH_LOOPS
def test_without_a_volume_a_job_survives_the_loss_of_any_pod_and_grows_back(apply, undisturbed, program):
    job = apply("--pods", 3, program)
    job.computes(on=3)

    job.delete(1)
    job.runs(on=2)
    job.computes(on=3)

    job.delete(0)
    job.says("is taking over the run")
    assert job.computes(on=3) > 0

    job.kill(2)
    job.runs(on=2)
    job.computes(on=3)

    assert job.finish() == undisturbed(program, 3)
    assert job.log.count(": made step 0\n") == 1
    assert [pod["status"]["phase"] for pod in job.pods().values()] == ["Succeeded"] * 3


@BOTH_LOOPS
def test_a_job_that_is_suspended_writes_a_checkpoint_and_goes_on_from_it(apply, undisturbed, program):
    job = apply("--pods", 3, "--volume", "shared", "--queue", "team", "--memory", "1Gi", program)
    job.patch(suspend=False)  # as Kueue admits it
    job.computes(on=3)
    assert "1.0G" in job.run_in(1, "df", "-h", "/dev/shm")

    job.patch(suspend=True)
    job.says("the job has stopped with a checkpoint")
    job.until("the end of all pods", lambda: not job.pods())
    job.patch(suspend=False)

    assert job.computes(on=3) > 0
    assert job.finish() == undisturbed(program, 3)


@BOTH_LOOPS
def test_an_error_of_the_program_fails_the_job_at_once(apply, program):
    job = apply("--pods", 2, "--env", "FAIL_AT=5", program)
    assert job.outcome() == ("Failed", "PodFailurePolicy")
    assert job.log.count(": made step 0\n") == 1
    first = f"job-name={job.name},batch.kubernetes.io/job-completion-index=0"
    assert "ZeroDivisionError" in job.kubectl("logs", "--selector", first, "--tail=-1")


def test_pods_that_are_deleted_together_leave_one_by_one_and_added_ones_are_used(apply, undisturbed):
    job = apply("--pods", 3, "loop.py")
    job.computes(on=3)

    job.delete(0, 1)  # task 0 has both of its copies in these
    job.says("pod 1 is leaving")
    job.says("launching it again")
    job.says("pod 0 is leaving")
    job.patch(parallelism=4, completions=4)
    assert job.computes(on=4) > 0

    assert job.finish() == undisturbed("loop.py", 3)


def test_a_pod_with_the_only_copy_of_a_state_leaves_after_a_checkpoint(apply, undisturbed):
    job = apply("--name", "only-copy", "--backups", 0, "--volume", "shared", "--grace", "20s", "loop.py")
    job.computes(on=2)
    job.delete(1)
    job.says("the job has stopped with a checkpoint")
    assert job.computes(on=2) > 0
    assert job.finish() == undisturbed("loop.py", 3)


@pytest.mark.soak
@BOTH_LOOPS
def test_pods_that_fall_silent_are_survived_and_pod_0_for_longer_than_keepers_would_wait(apply, undisturbed, program):
    job = apply("--pods", 3, program)
    job.computes(on=3)

    job.cut_off(1)
    job.says("1: taskgraph: pod 0 is not responding")
    job.says(": made step")
    job.kill(1)
    job.computes(on=3)

    job.cut_off(0)
    job.says("pod 0 is not responding")
    time.sleep(HOLD_S + 10)
    job.kill(0)
    assert job.computes(on=3) > 0
    assert job.finish() == undisturbed(program, 3)


def test_backups_are_on_another_node(apply, undisturbed):
    job = apply("--pods", 4, "two_nodes.py")
    job.computes(on=4)
    job.kill(0, 1)
    job.says("is taking over the run")
    assert job.computes(on=4) > 0
    assert job.finish() == undisturbed("loop.py", 3)


@pytest.mark.parametrize(("program", "pods"), [("loop.py", 3), ("steps.py", 2)], ids=["some pods", "all pods"])
def test_state_that_is_lost_with_pod_0_fails_the_job(apply, program, pods):
    job = apply("--pods", pods, program)
    job.computes(on=pods)
    job.kill(0, 1)
    job.says("there is no complete checkpoint")
    assert job.outcome() == ("Failed", "PodFailurePolicy")
    assert job.log.count(": made step 0\n") == 1


def test_an_agent_runs_nothing_without_the_secret_and_only_daemons_with_it(apply):
    job = apply("--pods", 2, "loop.py")
    job.computes(on=2)
    answers = job.run_in(0, "python", "-", job.pods()[1]["status"]["podIP"], stdin=STRANGER).splitlines()
    assert answers == ["refused", json.dumps("an agent starts only Open MPI's prted, not 'sleep'")]


def test_each_rank_gets_the_users_text_and_the_variables_of_torchrun(apply):
    words = ["$(TG_POD_JOB)", "$$", "1e3", "y", "a b\nc", "", "--pods", "é: #'\""]
    job = apply("--pods", 2, "--ranks", 2, "--torch", "--env", "TEXT=$(TG_POD_JOB) no", "Echo_Words.py", *words)
    given = json.loads(job.says("given (.*)")[1])
    assert job.outcome()[0] == "Complete"
    same = {"words": words, "TEXT": "$(TG_POD_JOB) no", "WORLD_SIZE": "4", "TASKGRAPH_NODE": "node"}
    same["MASTER_ADDR"] = job.pods()[0]["status"]["podIP"]
    assert given == [same | {"RANK": str(rank), "LOCAL_RANK": str(rank % 2)} for rank in range(4)]


def test_a_job_that_is_deleted_while_its_pods_start_ends_without_waiting_for_sigkill(apply):
    job = apply("--pods", 3, "--grace", "1h", "loop.py")
    job.until("a pod that runs", lambda: any(pod["status"]["phase"] == "Running" for pod in job.pods().values()))
    job.kubectl("delete", "job", job.name, "--cascade=foreground")


def test_the_cluster_accepts_a_manifest_with_all_options(lab):
    options = "--gpus 2 --memory 8GB --shm-size 512m --threads 4 --namespace default --env-from-secret keys --user 5"
    options += " --node-selector pool=1 --pull-secret registry --service-account me --checkpoint s3://bucket/c"
    manifest = lab.run("taskgraph", "kubernetes", "manifest", "--image", "x", *options.split(), f"{'9_' * 50}.py")
    lab.run("kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "-f", "-", stdin=manifest)
