"""Which commands of ``mpirun`` become ``taskgraph run``."""

import os
import sys

import pytest

from taskgraph.cli.prterun import supervised_command

RUN = [sys.executable, "-P", "-m", "taskgraph", "run"]


@pytest.fixture
def command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.py").write_text(f"#!{sys.executable}\nimport taskgraph as tg\ntg.Job('a', num_tasks=2)")
    (tmp_path / "job.py").chmod(0o755)
    (tmp_path / "reads.py").write_text("import taskgraph as tg\ntg.load_checkpoint('saved')")
    return lambda line, **environ: supervised_command(line.replace("PY", sys.executable).split(), os.environ | environ)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-n 6 PY job.py --size 3", "-n 6 -- PY job.py --size 3"),
        ("--np=3 --bind-to=none PY job.py --np=4", "-n 3 --bind-to=none -- PY job.py --np=4"),
        ("-np 2 --mca btl self,tcp -x A=1 PY -u job.py -n 1", "-n 2 --mca btl self,tcp -x A=1 -- PY -u job.py -n 1"),
        ("-c 4 -npernode 2 ./job.py", "-n 4 -npernode 2 -- ./job.py"),
        ("-report-bindings PY -m mpi4py job.py", "-report-bindings -- PY -m mpi4py job.py"),
        ("PY -m job", "-- PY -m job"),
    ],
)
def test_a_job_is_supervised_with_the_options_of_the_user(command, line, expected):
    words = [word.removeprefix("--launcher-word=") for word in command(line)]
    assert words == [*RUN, *expected.replace("PY", sys.executable).split()]


@pytest.mark.parametrize("line", ["--version", "--help PY job.py", "-n 2 hostname", "-n 2 PY reads.py", "PY -c pass"])
def test_any_other_command_is_passed_on(command, line):
    assert command(line) is None


def test_the_launch_of_a_supervisor_is_passed_on(command):
    assert command("-n 2 PY job.py", TASKGRAPH_SUPERVISED="") is None


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("-n 1 PY job.py : -n 1 hostname", "several programs"),
        ("--npernode=2 PY job.py", "give that number with -n"),
        ("-n 2 --wdir=. PY job.py", "it has --wdir"),
        ("--map-by ppr:2:node PY job.py", "give that number with -n"),
        ("-n 2 apptainer exec image.sif PY job.py", "another program starts Python"),
        ("--oversubscribe nice PY job.py", "another program starts Python"),
    ],
)
def test_a_job_that_would_run_differently_is_passed_on_with_the_reason(command, line, why):
    assert why in command(line)
