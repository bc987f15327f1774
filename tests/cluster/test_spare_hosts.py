"""A job gets back to its strength: on a spare host, on one that comes back, and on one that is added."""

import re
import subprocess
import sys

import pytest
from batch import LIMIT_S, RING, assert_nothing_left, kill, ranks
from lab import ROOT

from taskgraph.testing import spmd

PROGRAM = RING.with_name("strength.py")


@pytest.fixture
def enough(lab, request):
    """The file that ends the loop."""
    return lab.directory / f"enough-{abs(hash(request.node.name))}"


def command(kind, tasks, *options):
    return [sys.executable, "-m", "taskgraph", "run", *options, str(PROGRAM), kind, str(tasks), "1000000", "30"]


def wait_until_on(lab, text, hosts):
    """Wait until the next step runs on these hosts."""
    seen = len(text())
    try:
        lab.wait_for(lambda: f"\non {hosts}\n" in text()[seen:], f"a step on {hosts}", LIMIT_S)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{text()}") from None


def assert_same_bits(text, kind, tasks):
    steps = int(re.findall(r"^step (\d+)$", text, re.MULTILINE)[-1]) + 1
    expected = re.findall(r"result \d .*", spmd.run(PROGRAM, ranks=tasks, args=[kind, tasks, steps, 0]).stdout)
    assert len(expected) == tasks and set(re.findall(r"result \d .*", text)) == set(expected), text
    assert text.splitlines().count("step 0") == 1, "it has not begun anew"


@pytest.fixture
def with_spare(submit, enough):
    def start(kind):
        options = ["--nodes=3", "--ntasks-per-node=1", "--no-kill"]
        job = submit(command(kind, 0, "--spare-hosts", "1"), *options, env={"ENOUGH": str(enough)})
        job.wait_for_line("^step 150\non n1 n2$")
        return job

    return start


@pytest.mark.parametrize("kind", ["run", "steps"])
def test_a_spare_host_takes_over_from_one_that_falls_silent(lab, with_spare, enough, kind):
    job = with_spare(kind)
    lab.power_off("n2")
    wait_until_on(lab, job.text, "n1 n3")
    enough.touch()
    assert job.finish() == "COMPLETED", job.text()
    assert "the job expands to n3" in job.text() and "1 failure survived" in job.text(), job.text()
    assert_same_bits(job.text(), kind, 2)
    assert_nothing_left(lab, ["n1", "n3"])


@pytest.mark.parametrize("kind", ["run", "steps"])
def test_a_host_whose_ranks_die_again_and_again_is_left_out(lab, with_spare, enough, kind):
    job = with_spare(kind)
    for death, hosts in enumerate(["n1 n2", "n1 n2", "n1 n3"], 1):
        kill(lab, "n2", ranks(lab, "n2", PROGRAM)[0])
        job.wait_for_line(f"(?s)((goes on |new ranks).*){{{death}}}")
        wait_until_on(lab, job.text, hosts)
        job.wait_for_line(f"^step {max(job.epochs()) + 60}$")
    enough.touch()
    assert job.finish() == "COMPLETED", job.text()
    assert "ranks keep dying on n2, so it is excluded" in job.text(), job.text()
    assert "3 failures survived" in job.text(), job.text()
    assert_same_bits(job.text(), kind, 2)
    assert_nothing_left(lab, lab.names)


def test_over_ssh_a_job_takes_in_a_host_that_is_added_and_one_that_comes_back(lab, enough):
    hostfile, log = enough.with_suffix(".hosts"), enough.with_suffix(".log")
    hostfile.write_text("n1 slots=1\nn2 slots=1\n")
    options = ["--hostfile", hostfile, "--prtemca", "plm_ssh_agent", lab.serve_ssh("n2", "n3")]
    env = {"PYTHONPATH": str(ROOT), "TASKGRAPH_BACKUPS": "1", "ENOUGH": str(enough)}
    words = lab.command("n1", command("run", 3, *options, "-x", "ENOUGH"), env)
    with open(log, "w") as out, subprocess.Popen(words, stdout=out, stderr=out, stdin=subprocess.DEVNULL) as job:
        try:
            wait_until_on(lab, log.read_text, "n1 n1 n2")
            hostfile.write_text("n1 slots=1\nn2 slots=1\nn3 slots=1\n")
            wait_until_on(lab, log.read_text, "n1 n2 n3")
            lab.wait_for(lambda: log.read_text().count("on n1 n2 n3") > 60, "some steps")
            lab.cut("n3")
            lab.wait_for(lambda: "on host n3" in log.read_text(), "the host is lost")
            lab.heal("n3")
            wait_until_on(lab, log.read_text, "n1 n2 n3")
        finally:
            enough.touch()
            status = job.wait(LIMIT_S)
    assert status == 0, log.read_text()
    assert_same_bits(log.read_text(), "run", 3)
