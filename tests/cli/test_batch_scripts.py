"""The batch scripts for Slurm and PBS."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from tests.helpers.supervised import RING


def written(*words: str, system: str = "slurm") -> str:
    done = CliRunner().invoke(main, [system, "script", *words])
    assert done.exit_code == 0, done.output
    return done.stdout


def test_it_says_what_slurm_has_to_know():
    text = written("--hosts", "4", "--ranks", "8", "--time", "2:00:00", "--warn", "300", "driver.py")
    for line in (
        "#!/bin/bash",
        "#SBATCH --job-name=driver",
        "#SBATCH --nodes=4",
        "#SBATCH --ntasks-per-node=8",
        "#SBATCH --time=2:00:00",
        "#SBATCH --no-kill",
        "#SBATCH --requeue",
        "#SBATCH --signal=B:USR1@300",
    ):
        assert any(found.startswith(line) for found in text.splitlines()), line


def test_all_that_slurm_reads_comes_before_the_first_command():
    lines = written("--partition", "long", "driver.py").splitlines()
    first = next(at for at, line in enumerate(lines) if line and not line.startswith("#"))
    assert not [line for line in lines[first:] if line.startswith("#SBATCH")]
    assert "#SBATCH --partition=long" in lines[:first]


def test_what_the_driver_is_given_reaches_it_as_it_is(tmp_path: Path):
    driver = tmp_path / "my driver.py"
    text = written("--checkpoint", "file:///a b/c", "--backups", "1", str(driver), "--name", "it's $HOME", "-n", "3")
    replaced = text.replace(f"exec {sys.executable} -m taskgraph", "printf '%s\\n' \"$TASKGRAPH_CHECKPOINT\"")
    done = subprocess.run(["bash", "-eu", "-c", replaced], capture_output=True, text=True, timeout=30, check=True)
    words = ["file:///a b/c", "run", "--requeue", str(driver), "--name", "it's $HOME", "-n", "3"]
    assert done.stdout.splitlines() == words


def test_the_warning_does_not_end_what_is_still_starting():
    """Python takes a second or two to import what it needs; until then the signal would kill it."""
    text = written("driver.py").replace(f"exec {sys.executable} -m taskgraph", "kill -USR1 $$; exec echo")
    done = subprocess.run(["bash", "-c", text], capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stdout) == (0, "run --requeue driver.py\n"), done


def test_a_job_that_would_begin_from_the_start_is_told_to():
    assert "keeps no finished job" in written("driver.py")
    assert "keeps no finished job" not in written("--checkpoint", "s3://b/c", "driver.py")


def test_a_loop_program_without_a_name_finds_its_checkpoints(tmp_path: Path):
    driver = tmp_path / "_fit 1.py"
    driver.write_text("import taskgraph as tg\ntg.run(lambda comm: 0, tasks=2, progress='off')")
    text = written("--checkpoint", str(tmp_path / "kept"), str(driver)).replace("-m taskgraph run --requeue", "")
    subprocess.run(["bash", "-eu", "-c", text], timeout=30, check=True)
    assert [path.name for path in (tmp_path / "kept").iterdir()] == ["fit-1"]


@pytest.mark.parametrize(
    "words",
    [
        ["--hosts", "0", "d.py"],
        ["--time", "soon", "d.py"],
        ["--hosts", "2"],
        ["--memory", "much", "d.py"],
        ["--partition", "a\nrm x", "d.py"],
        ["--directive=--exclusive\nrm x", "d.py"],
    ],
)
def test_what_makes_no_sense_is_refused(words):
    assert CliRunner().invoke(main, ["slurm", "script", *words]).exit_code != 0


def test_times_may_have_units():
    text = written("--time", "1d2h30m", "--warn", "10m", "driver.py")
    assert "--time=26:30:00\n" in text
    assert "--signal=B:USR1@600 " in text


@pytest.mark.parametrize(
    ("text", "clock"), [("90", "1:30:00"), ("5:30", "0:05:30"), ("1-12", "36:00:00"), ("1-0:30", "24:30:00")]
)
def test_times_may_be_written_as_for_slurm(text, clock):
    assert f"--time={clock}\n" in written("--time", text, "driver.py")


RESOURCES = ["--ranks", "4", "--threads", "8", "--account", "p1", "--memory", "1.5GiB", "--gpus", "a100:4"]


def test_slurm_is_asked_for_the_resources():
    lines = written(*RESOURCES, "--spare-hosts", "1", "--directive=--qos=long", "d.py").splitlines()
    asked = ["--nodes=3", "--cpus-per-task=8", "--account=p1", "--mem=1536M", "--gpus-per-node=a100:4", "--qos=long"]
    assert {f"#SBATCH {one}" for one in asked} <= set(lines)
    assert lines[-1].endswith("run --requeue --spare-hosts 1 d.py")


def test_pbs_is_asked_for_the_resources():
    lines = written(
        *RESOURCES, "--gpus", "4", "--queue", "long", "--directive", "-m ae", "d.py", system="pbs"
    ).splitlines()
    chunk = "-l select=2:ncpus=32:mpiprocs=4:ompthreads=8:mem=1536mb:ngpus=4"
    assert {f"#PBS {one}" for one in [chunk, "-A p1", "-q long", "-l walltime=1:00:00", "-m ae"]} <= set(lines)


@pytest.mark.parametrize("system", ["slurm", "pbs"])
def test_a_script_checks_its_program_within_a_part_of_the_time_limit(system):
    assert " --check --check-budget 600 d.py" in written("--check", "d.py", system=system)
    line = " --check --check-budget 300 '--check-ignore=took[*]' d.py"
    assert line in written("--time", "20m", "--check-ignore", "took[*]", "d.py", system=system)
    assert CliRunner().invoke(main, [system, "script", "--check-budget", "1h", "d.py"]).exit_code == 2


def test_pbs_gets_one_placement_and_nothing_that_only_slurm_reads():
    assert written("--directive=-l place=excl", "d.py", system="pbs").count("place=") == 1
    for words in (["--gpus", "a100:4"], ["--directive=--exclusive"]):
        assert CliRunner().invoke(main, ["pbs", "script", *words, "d.py"]).exit_code


def test_modules_are_loaded_first_and_requeues_have_a_limit():
    text = written("--module", "gcc mpi/5", "--module", "$(x)", "--max-requeues", "2", "d.py")
    text = 'module() { echo "$*"; }\n' + text.replace(f"exec {sys.executable} -m taskgraph", "echo")

    def output(restarts):
        done = subprocess.run(
            ["bash", "-c", f"SLURM_RESTART_COUNT={restarts}\n{text}"], capture_output=True, timeout=30
        )
        return done.returncode, done.stdout.decode()

    assert output(2) == (0, "load gcc mpi/5\nload $(x)\nrun --requeue d.py\n")
    assert output(3) == (1, "")


def test_each_case_of_a_driver_has_a_name_of_its_own():
    cases = [["fit.py"], ["fit.py", "--lr", "0.1"], ["fit.py", "--lr", "0.2"], ["--name", "mine", "fit.py", "1"]]
    names = [written("--checkpoint", "/c", *case).partition("TASKGRAPH_NAME=")[2].split()[0] for case in cases]
    assert len(set(names)) == 4 and (names[0], names[3]) == ("fit", "mine")


def test_it_warns_of_its_options_behind_the_driver():
    said = CliRunner().invoke(main, ["slurm", "script", "d.py", "--time=2h"]).stderr
    assert "--time comes after the driver" in said
    assert not CliRunner().invoke(main, ["slurm", "script", "--checkpoint", "/c", str(RING)]).stderr


@pytest.mark.soak
def test_a_script_for_pbs_stops_before_its_limit_with_a_checkpoint_and_submits_itself_again(tmp_path):
    """No PBS runs here: the script gets its variables and its file of hosts, and qsub notes its arguments."""
    (tmp_path / "nodes").write_text(f"{socket.gethostname()}\n" * 2)
    (tmp_path / "qsub").write_text('#!/bin/sh\necho "qsub $*"\n')
    (tmp_path / "qsub").chmod(0o755)
    options = ["--time", "20s", "--warn", "12", "--checkpoint", "kept", str(RING), "2", "1000000", "20"]
    (tmp_path / "job").write_text(written(*options, system="pbs"))
    pbs = {"PBS_O_WORKDIR": str(tmp_path), "PBS_NODEFILE": f"{tmp_path}/nodes", "PBS_JOBID": "1.a", "REQUEUES": "4"}
    environ = os.environ | pbs | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(["bash", tmp_path / "job"], env=environ, capture_output=True, text=True, timeout=90)
    assert done.stdout.endswith(f"qsub -v REQUEUES=5 {tmp_path}/job\n") and "is complete" in done.stderr, done
