"""``taskgraph kubernetes manifest``. What a cluster does with its output is tested by ``make kubernetes-test``."""

from __future__ import annotations

import sys

import pytest
import yaml
from click.testing import CliRunner

from taskgraph.cli.kubernetes import pod
from taskgraph.cli.main import main
from taskgraph.cli.run import program


def invoke(*words):
    return CliRunner().invoke(main, ["kubernetes", "manifest", "--image", "fit:1", *words])


def manifest(*words):
    done = invoke(*words)
    assert done.exit_code == 0, done.output
    return {one["kind"]: one for one in yaml.safe_load_all(done.stdout)}


def container(*words):
    return manifest(*words)["Job"]["spec"]["template"]["spec"]["containers"][0]


def variables(*words):
    return {one["name"]: one.get("value") for one in container(*words)["env"]}


def test_it_prints_a_job_and_before_it_what_its_pods_need():
    objects = manifest("--pods", "4", "--namespace", "team", "fit.py")
    assert list(objects) == ["Secret", "NetworkPolicy", "Service", "Job"]
    assert {one["metadata"]["namespace"] for one in objects.values()} == {"team"}
    assert (objects["Job"]["spec"]["completionMode"], objects["Job"]["spec"]["parallelism"]) == ("Indexed", 4)


def test_only_the_pods_of_the_job_may_connect_to_them():
    objects = manifest("fit.py")
    own = {"podSelector": {"matchLabels": objects["Service"]["spec"]["selector"]}}
    assert objects["NetworkPolicy"]["spec"] == own | {"policyTypes": ["Ingress"], "ingress": [{"from": [own]}]}


def test_each_manifest_has_a_key_of_its_own():
    assert manifest("fit.py")["Secret"]["data"]["tls.key"] != manifest("fit.py")["Secret"]["data"]["tls.key"]


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["src/Train_Model.v2.py"], "train-model-v2"),
        (["3d.py"], "job-3d"),
        (["Übung.py"], "ubung"),
        (["学习.py"], "job"),
        (["a_" * 40 + ".py"], "-".join("a" * 25)),
        (["-m", "my.package", "in.py"], "my-package"),
        (["python", "-u", "fit.py"], "fit"),
        (["--name", "My Run", "fit.py"], "my-run"),
    ],
)
def test_any_name_becomes_one_that_kubernetes_accepts(words, name):
    assert manifest(*words)["Job"]["metadata"]["name"] == name


@pytest.mark.parametrize(
    ("typed", "quantity"), [("8Gi", "8Gi"), ("8G", "8G"), ("8 gb", "8G"), ("1.50GiB", "1.5Gi"), ("500m", "500M")]
)
def test_memory_is_read_as_people_type_it(typed, quantity):
    assert container("--memory", typed, "fit.py")["resources"]["limits"] == {"memory": quantity}


def test_a_pod_requests_a_cpu_for_each_thread_and_its_gpus():
    resources = container("--ranks", "2", "--threads", "3", "--gpus", "2", "fit.py")["resources"]
    assert resources == {"requests": {"cpu": "6", "nvidia.com/gpu": 2}, "limits": {"nvidia.com/gpu": 2}}
    assert container("--cpus", ".5", "fit.py")["resources"] == {"requests": {"cpu": "500m"}}


@pytest.mark.parametrize(
    ("words", "command"),
    [
        (["fit.py", "--pods", "9", "python"], [sys.executable, "fit.py", "--pods", "9", "python"]),
        (["-m", "fit"], [sys.executable, "-m", "fit"]),
        (["python3", "-u", "fit.py"], [sys.executable, "-u", "fit.py"]),
        (["--", "./start", "fit.py"], ["./start", "fit.py"]),
    ],
)
def test_a_pod_understands_its_command(words, command):
    options = ["--gpus", "1", "--torch", "--grace", "5m", "--hang-timeout", "90"]
    context = pod.make_context("pod", container(*options, *words)["command"][3:])
    times = {"grace_s": 300, "patience_s": float("inf"), "hang_timeout_s": 90}
    assert context.params == {"pods": 2, "ranks": 1, "torch": True, **times}
    assert program(context.obj) == command


def test_the_users_text_stays_text():
    words = ["--env", "A=$(HOME)=1", "fit.py", "$(HOME)", "a\n---\nb: c", "1e3", "y", "0o7"]
    assert container(*words)["command"][-5:] == ["$$(HOME)", *words[-4:]]
    assert variables(*words)["A"] == "$$(HOME)=1"
    assert all(f'- "{word}"' in invoke(*words).stdout for word in words[-3:])


@pytest.mark.parametrize(
    ("words", "place"),
    [
        (["--volume", "v"], "/checkpoints"),
        (["--volume", "v", "--checkpoint", "mine"], "/checkpoints/mine"),
        (["--checkpoint", "s3://b/c"], "s3://b/c"),
    ],
)
def test_checkpoints_go_where_they_outlive_the_pods(words, place):
    assert variables(*words, "fit.py")["TASKGRAPH_CHECKPOINT"] == place


def test_there_is_one_backup_unless_the_user_wants_otherwise_or_there_is_one_pod():
    given = ([], ["--backups", "0"], ["--pods", "1"])
    assert [variables(*words, "fit.py")["TASKGRAPH_BACKUPS"] for words in given] == ["1", "0", "0"]


def test_a_job_in_a_queue_waits_for_kueue_and_should_have_checkpoints():
    job = manifest("--queue", "team", "fit.py")["Job"]
    assert (job["spec"]["suspend"], job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"]) == (True, "team")
    assert "restarts from the beginning" in invoke("--queue", "team", "fit.py").stderr
    assert not invoke("--queue", "team", "--volume", "v", "fit.py").stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("", "no driver"),
        ("--memory 8 fit.py", "'8' is not an amount of memory: write it with a unit"),
        ("--cpus many fit.py", "'many' is not a number of CPUs"),
        ("--grace 1 fit.py", "'1' is not a time of at least 10 s"),
        ("--patience soon fit.py", "'soon' is not a time"),
        ("--volume My_Claim fit.py", "'My_Claim' is not a valid Kubernetes name"),
        ("--env HOME fit.py", "write NAME=VALUE"),
        ("--env TASKGRAPH_BACKUP=1 fit.py", "TASKGRAPH_BACKUP is not an option"),
        ("--env TASKGRAPH_NODE=a fit.py", "Kubernetes sets this variable"),
        ("--checkpoint /scratch fit.py", "/scratch would be lost with its pod"),
        ("--volume v --checkpoint ../c fit.py", "../c would be lost with its pod"),
        ("--user 0 fit.py", "--user"),
    ],
)
def test_a_mistake_is_named_and_nothing_is_printed_for_kubectl(words, said):
    done = invoke(*words.split())
    assert (done.exit_code, done.stdout) == (2, "")
    assert said in done.stderr


@pytest.mark.parametrize(("words", "is_ignored"), [([], False), (["--memory", "8Gi"], True)])
def test_an_eviction_counts_as_a_crash_if_the_pod_may_have_exhausted_its_node(words, is_ignored):
    rules = manifest(*words, "fit.py")["Job"]["spec"]["podFailurePolicy"]["rules"]
    assert any(rule["action"] == "Ignore" and "onPodConditions" in rule for rule in rules) == is_ignored
    assert any(rule["action"] == "Ignore" and 75 in rule["onExitCodes"]["values"] for rule in rules)
