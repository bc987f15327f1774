"""A host whose device stays broken gives way to a spare one, or else to another host of the next run."""

from __future__ import annotations

import re
import sys

import pytest
from batch import RING, assert_nothing_left

from tests.devices.build import environment
from tests.helpers.scripts import run

PROGRAM = RING.with_name("on_devices.py")


def results(text):
    return sorted(re.findall(r"result \d .*", text))


@pytest.fixture(scope="module")
def expected():
    return results(run(PROGRAM, flags=["--torch"], env=environment()).stdout)


@pytest.mark.parametrize(
    ("hosts", "flags", "backups", "said"),
    [
        (3, ["--spare-hosts", "1"], 1, "the job expands to n3"),
        (3, ["--spare-hosts", "1", "--launcher", "srun"], 0, "the work so far is saved(?s:.*)the job expands to n3"),
        (2, [], 0, "has no spare host(?s:.*)the work so far is saved(?s:.*)requeuing Slurm job"),
    ],
    ids=["a spare", "a spare, but no backups", "no spare"],
)
def test_a_job_finishes_without_the_host_whose_device_stays_broken(lab, submit, expected, hosts, flags, backups, said):
    (folder := lab.directory / f"devices-{hosts}-{backups}").mkdir()
    command = [sys.executable, "-m", "taskgraph", "run", "--requeue", "--torch", *flags, str(PROGRAM), "n2", "for good"]
    env = environment() | {"TASKGRAPH_BACKUPS": str(backups), "GLOO_SOCKET_IFNAME": "eth0"}
    env |= {} if backups else {"TASKGRAPH_CHECKPOINT": str(folder)}
    job = submit(command, f"--nodes={hosts}", "--ntasks-per-node=1", "--no-kill", "--requeue", "-D", folder, env=env)
    assert job.finish(300) == "COMPLETED", job.text()
    assert results(job.text()) == expected != [], job.text()
    assert job.text().count("a device on n2 failed") == 2, job.text()
    assert re.search(f"{said}(?s:.*)goes on at step [1-5]", job.text()), job.text()
    assert_nothing_left(lab, lab.names)


def test_a_job_without_a_spare_goes_on_with_fewer_ranks_if_it_may(lab, submit):
    (folder := lab.directory / "devices-fewer").mkdir()
    flags = ["--torch", "--min-ranks", "2", "--checkpoint", str(folder)]
    command = [sys.executable, "-m", "taskgraph", "run", *flags, str(PROGRAM), "n2", "for good"]
    env = environment() | {"GLOO_SOCKET_IFNAME": "eth0"}
    job = submit(command, "--nodes=3", "--ntasks-per-node=1", "--no-kill", "-D", folder, env=env)
    assert job.finish(300) == "COMPLETED", job.text()
    assert re.search(
        "Continuing with 2 of 3 ranks(?s:.*)restored from the checkpoint: weights(?s:.*)goes on at step [1-5]",
        job.text(),
    )
    ranks, sums = zip(*sorted(re.findall(r"result (\d) (\S+)", job.text())), strict=True)
    assert (ranks, len(set(sums))) == (("0", "1"), 1), job.text()
    assert_nothing_left(lab, lab.names)
