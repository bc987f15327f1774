"""The examples, the programs in the README and the first program of all: run as a user runs them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

import pytest

from taskgraph.testing import spmd

ROOT = Path(__file__).parent.parent
EXAMPLES = ROOT / "examples"
PROGRAMS = ROOT / "tests" / "programs"

LOOPS = ["als", "digits", "heat", "kmeans", "wordcount"]
GRAPHS = ["factorize", "pipeline"]


def in_one_process(script: Path, *arguments: object) -> str:
    """Run a script without MPI. Return what it prints."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith("TASKGRAPH_")}
    environ = plain | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "TASKGRAPH_PROGRESS": "off"}
    command = [sys.executable, script, *arguments]
    done = subprocess.run(list(map(str, command)), env=environ, capture_output=True, text=True, timeout=240)
    errors = re.sub(r"\d+ % of the time goes into .*\n", "", done.stderr)  # this advice depends on the machine's load
    assert (done.returncode, errors) == (0, "")
    return done.stdout


def under_mpirun(script: Path, *arguments: object, ranks: int, ulfm: bool = False) -> str:
    """Run a script under ``mpirun``. Return what it prints."""
    with tempfile.TemporaryDirectory() as torchs:  # PyTorch leaves a directory behind
        environ = {"TORCHINDUCTOR_CACHE_DIR": torchs}
        done = spmd.run(script, args=arguments, ranks=ranks, env=environ, ulfm=ulfm, timeout_s=240)
    assert done.status == 0, done
    return done.stdout


def lines(script: Path) -> int:
    return sum(map(bool, script.read_text(encoding="utf-8").splitlines()))


def test_every_example_is_run_here():
    assert {script.stem for script in EXAMPLES.glob("*.py")} == {*LOOPS, *GRAPHS, "train", "regression"}


@pytest.mark.parametrize("name", [*LOOPS, "train"])
def test_an_example_is_no_longer_than_its_twin_in_mpi4py(name):
    assert lines(EXAMPLES / f"{name}.py") <= lines(EXAMPLES / "mpi4py" / f"{name}.py")


@pytest.mark.soak_except(2)
@pytest.mark.parametrize("name", [*LOOPS, "train"])
def test_an_example_prints_the_same_as_its_twin_in_mpi4py(name):
    example, twin = EXAMPLES / f"{name}.py", EXAMPLES / "mpi4py" / f"{name}.py"
    printed = under_mpirun(example, ranks=3, ulfm=True)
    assert re.fullmatch(rf"{name}: .+\n", printed)
    assert printed == under_mpirun(twin, ranks=2)


@pytest.mark.soak
def test_the_example_with_pytorch_reaches_the_accuracy_that_it_asserts():
    assert re.fullmatch(r"train: test accuracy .+\n", under_mpirun(EXAMPLES / "train.py", ranks=2))


@cache
def in_one(*loops: str) -> str:
    return in_one_process(PROGRAMS / "examples.py", *(EXAMPLES / f"{name}.py" for name in loops))


@pytest.mark.soak
@pytest.mark.parametrize("loops", [LOOPS, ["train"]], ids=["numpy", "torch"])
@pytest.mark.parametrize("ranks", [2, 3, 4, 8])
def test_examples_compute_the_same_bits_on_any_number_of_ranks(loops, ranks):
    found = under_mpirun(PROGRAMS / "examples.py", *(EXAMPLES / f"{name}.py" for name in loops), ranks=ranks)
    assert len(re.findall(r"^\w+: [0-9a-f]{32}$", found, re.MULTILINE)) == len(loops)
    assert found == in_one(*loops)


@pytest.mark.soak
def test_the_smallest_graph_computes_its_sums():
    expected = "regression: 0, 105, 210, 315, 420, 525, 630, 735, 840, 945, 1050 as expected\n"
    assert in_one_process(EXAMPLES / "regression.py") == expected
    assert under_mpirun(EXAMPLES / "regression.py", ranks=4) == expected
    in_one_process(EXAMPLES / "regression.py", "--tasks", "1")


def test_the_first_program_gives_the_same_weights_on_four_ranks_and_in_one_process():
    alone = in_one_process(PROGRAMS / "logreg.py")
    assert len(re.findall(r"\d\.\d+", alone)) == 64
    assert under_mpirun(PROGRAMS / "logreg.py", ranks=4) == alone


def killed(mpirun, script: Path, fault: str, **options: str) -> spmd.Completed:
    """Run a graph on four ranks that `mpirun` starts, with a fault from which it recovers in place."""
    env = {f"TASKGRAPH_{name.upper()}": value for name, value in {"faults": fault, **options}.items()}
    done = mpirun.run(script, ranks=4, ulfm=True, env=env | {"OMP_NUM_THREADS": "1"}, timeout_s=240)
    assert (done.status, "takes over" in done.stderr) == (0, True), done
    return done


@pytest.mark.parametrize("name", GRAPHS)
def test_a_graph_agrees_with_scikit_learn_and_has_the_same_bits_after_the_loss_of_a_host(mpirun, name):
    script = EXAMPLES / f"{name}.py"
    undisturbed = in_one_process(script)
    assert re.fullmatch(rf"{name}: .+ checksum [0-9a-f]{{8}}\n", undisturbed)
    assert killed(mpirun, script, "kill-host host=0 epoch=100 phase=send", ranks_per_host="2").stdout == undisturbed


def test_the_programs_in_the_readme_print_what_the_readme_says(tmp_path):
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    programs = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)[1:]  # the first is in loop/steps
    runs = re.findall(r"\$ (mpirun .*?)\n(.*?)\n```", readme, re.DOTALL)
    assert len(programs) == len(runs) == 1
    for program, (command, printed) in zip(programs, runs, strict=True):
        script = tmp_path / command.split()[-1]
        script.write_text(program, encoding="utf-8")
        ranks = int(command.split("-n ")[1].split()[0])
        *warnings, result = printed.splitlines()
        assert in_one_process(script).strip() == result
        done = spmd.run(script, ranks=ranks, timeout_s=120, ulfm="--with-ft ulfm" in command)
        assert done.stdout.strip() == result
        for warning in warnings:
            begins, _, line = warning.partition(": ")
            assert done.stderr.count(begins) == 1
            assert line == f"mpirun --with-ft ulfm -n {ranks} python {script.name}"
