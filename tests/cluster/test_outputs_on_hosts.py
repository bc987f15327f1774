"""The files that three hosts write under Slurm come out as without the loss of one."""

from __future__ import annotations

import pickle
import shutil
import subprocess
import sys
import time

import numpy as np
from batch import RING

from taskgraph.testing import spmd
from taskgraph.testing.outputs import content_of

PROGRAM = RING.with_name("steps_outputs.py")


def contents(folder):
    paths = (path for path in folder.rglob("*") if path.is_file())
    found = {str(path.relative_to(folder)): content_of(path) for path in paths}
    return {name: pickle.loads(data) if name.endswith(".h5") else data for name, data in found.items()}


def test_a_host_falls_silent(lab, submit):
    (home := lab.directory / f"outputs-{time.time_ns()}").mkdir()
    writer = []
    if shutil.which("gfortran"):
        writer = [str(home / "writer.so")]
        subprocess.run(
            ["gfortran", "-shared", "-fPIC", RING.with_name("writer.f90"), "-o", *writer], cwd=home, check=True
        )
    spmd.run(PROGRAM, ranks=3, args=[home / "expected", 150, 0, *writer])
    command = [sys.executable, "-m", "taskgraph", "run", str(PROGRAM), str(home / "found"), "150", "30", *writer]
    env = {"TASKGRAPH_BACKUPS": "1"}
    job = submit(command, "--nodes=3", "--ntasks-per-node=1", "--no-kill", f"--chdir={home}", env=env)
    job.wait_for_line("^step 90$")
    lab.power_off("n2")
    assert job.finish() == "COMPLETED", job.text()
    assert "undid the later changes" in job.text() and "are not rolled back" not in job.text(), job.text()
    np.testing.assert_equal(contents(home / "found"), contents(home / "expected"))
