"""``taskgraph run`` probes the hosts of a job that is slow to start, since MPI would wait for a lost one for ever."""

import subprocess
import sys
from contextlib import contextmanager

import pytest
from batch import LIMIT_S
from lab import ROOT

PROGRAM = """
import socket, sys, time
from pathlib import Path
import taskgraph as tg

print("loading on", socket.gethostname(), flush=True)
while not Path(sys.argv[1]).exists():
    time.sleep(0.1)
for step in tg.steps(3):
    pass
"""
PROBED_S = 50
"""By then the first probe and the one that confirms it are over."""


@contextmanager
def loading(lab, name):
    """Run the program on two hosts. Yield the command, its log, and the file that lets its job start."""
    program, log, loaded = (lab.directory / f"{name}.{suffix}" for suffix in ("py", "log", "loaded"))
    program.write_text(PROGRAM)
    options = ["--host", "n1:1,n2:1", "--prtemca", "plm_ssh_agent", lab.serve_ssh("n2")]
    command = [sys.executable, "-m", "taskgraph", "run", *options, program, loaded]
    words = lab.command("n1", command, {"PYTHONPATH": str(ROOT)})
    with open(log, "w") as out, subprocess.Popen(words, stdout=out, stderr=out, stdin=subprocess.DEVNULL) as job:
        try:
            lab.wait_for(lambda: log.read_text().count("loading on") == 2, "both ranks run", LIMIT_S)
            yield job, log, loaded
        finally:
            job.kill()  # this is only the process that has entered the host
            lab.power_off("n1")
            lab.power_off("n2")
            print(log.read_text())


def test_a_host_that_answers_no_login_in_time_is_not_taken_for_lost(lab):
    with loading(lab, "busy") as (job, log, loaded):
        lab.admin("n2", "sh", "-c", "kill -STOP $(cat /run/dropbear.pid)")
        with pytest.raises(subprocess.TimeoutExpired):
            job.wait(PROBED_S)
        loaded.touch()
        assert job.wait(LIMIT_S) == 0
        assert "lost" not in log.read_text()


def test_a_host_that_is_cut_off_ends_the_attempt(lab):
    with loading(lab, "cut") as (_, log, _):
        lab.cut("n2")
        lab.wait_for(lambda: "a host was lost while the job was starting" in log.read_text(), "the loss", LIMIT_S)
