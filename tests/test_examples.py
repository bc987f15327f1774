"""The examples, the programs in the README and the first program of all: run as a user runs them."""

from __future__ import annotations

import ast
import os
import re
import signal
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

import pytest

from taskgraph.core.system.thread_variables import USUAL
from taskgraph.testing import spmd
from tests.helpers import scripts
from tests.helpers.pages import blocks

ROOT = Path(__file__).parent.parent
EXAMPLES = ROOT / "examples"
RUN = EXAMPLES / "run"
PROGRAMS = ROOT / "tests" / "programs"

LOOPS = ["als", "digits", "heat", "kmeans", "wordcount"]
GRAPHS = ["factorize", "pipeline", "logistic", "embeddings", "pagerank", "stale", "plate"]
GRAPHS_WITH_TWINS = ["logistic", "pagerank"]


def in_one_process(script: Path, *arguments: object) -> str:
    """Run a script without MPI. Return what it prints."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("TASKGRAPH_", *USUAL))}
    environ = plain | {"PYTHONPATH": str(ROOT), "TASKGRAPH_PROGRESS": "off"}
    command = [sys.executable, script, *arguments]
    done = subprocess.run(list(map(str, command)), env=environ, capture_output=True, text=True, timeout=240)
    # This advice depends on the machine's load.
    errors = re.sub(r"taskgraph: \d+ % of the time is spent swapping .*\n", "", done.stderr)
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
    others = {"regression", "dropout", "local_sgd", "descent", "shards", "bad_row", "search", "study", "implicit"}
    assert {script.stem for script in EXAMPLES.glob("*.py")} == {*GRAPHS, *others}
    assert {script.stem for script in RUN.glob("*.py")} == {*LOOPS, "train"}


CHECKED = [path for path in sorted(EXAMPLES.glob("*.py")) if path.stem != "search"]  # a pool has no state to compare
CHECKED += [EXAMPLES / "training" / "contrastive.py", EXAMPLES / "training" / "digits.py", *sorted(RUN.glob("*.py"))]


@pytest.mark.soak
@pytest.mark.parametrize("script", CHECKED, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_an_example_passes_the_check(script, tmp_path):
    arguments = [tmp_path / "data"] if script.stem == "shards" else []
    if arguments:
        in_one_process(script, *arguments, "--sample")
    command = [sys.executable, "-m", "taskgraph", "check", script, *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0 and "Not checked" not in done.stdout, done.stdout + done.stderr
    assert script.parent == RUN or "after one of them was killed" in done.stdout


def in_batch_job(mpirun, script: Path, arguments: list, folder: Path, limit: str | None = None) -> spmd.Completed:
    """Run a script with another temporary directory, and warn it of its time limit in a certain step or epoch."""
    env = {"TASKGRAPH_CHECKPOINT": "saved", "SLURM_TMPDIR": tempfile.mkdtemp(dir=folder.parent)}
    env |= {"TASKGRAPH_NAME": script.stem} if script.parent == RUN else {}
    if limit is not None:
        env["TASKGRAPH_FAULTS"] = f"stop rank=0 {'step' if script.parent.name in ('run', 'steps') else 'epoch'}={limit}"
    folder.mkdir(exist_ok=True)
    env["TORCHINDUCTOR_CACHE_DIR"] = str(folder.parent)
    running = mpirun.start(script, args=arguments, ranks=1, env=env, cwd=folder)
    while limit is not None and not running.wait(0.1):
        for pid in running.ranks().values():
            if "(stopped)" in Path(f"/proc/{pid}/status").read_text():
                os.kill(pid, signal.SIGUSR1)
                os.kill(pid, signal.SIGCONT)
                limit = None
    return running.finish(240)


STOPPED = [path for path in CHECKED if path.stem not in ("bad_row", "regression")]  # fails; ends before a signal
STOPPED += [EXAMPLES / "steps" / "relax.py", EXAMPLES / "steps" / "tube.py"]


@pytest.mark.soak
@pytest.mark.parametrize("script", STOPPED, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_an_example_resumes_through_two_time_limits(mpirun, script, tmp_path):
    arguments = {"shards": [tmp_path / "data"], "tube": [script.with_suffix(".toml")]}.get(script.stem, [])
    if script.stem == "shards":
        in_one_process(script, *arguments, "--sample")
    runs = []
    for limit in "2", "2+", None:
        runs.append(done := in_batch_job(mpirun, script, arguments, tmp_path / "stopped", limit))
        assert done.status == (75 if limit else 0) and "from the beginning" not in done.stderr, done
        assert limit == "2" or "is unfinished" in done.stderr, done
    right = in_batch_job(mpirun, script, arguments, tmp_path / "whole")
    assert "".join(done.stdout for done in runs).splitlines()[-1:] == right.stdout.splitlines()[-1:]


@pytest.mark.parametrize("name", [*LOOPS, "train"])
def test_an_example_is_no_longer_than_its_twin_in_mpi4py(name):
    assert lines(RUN / f"{name}.py") <= lines(EXAMPLES / "mpi4py" / f"{name}.py")


@pytest.mark.parametrize("name", GRAPHS_WITH_TWINS)
def test_a_graph_is_not_much_longer_than_its_twin_in_mpi4py(name):
    assert lines(EXAMPLES / f"{name}.py") <= 1.8 * lines(EXAMPLES / "mpi4py" / f"{name}.py")


@pytest.mark.soak
@pytest.mark.parametrize("name", GRAPHS_WITH_TWINS)
def test_a_graph_finds_the_same_as_its_twin_in_mpi4py(name):
    found, _, _ = in_one_process(EXAMPLES / f"{name}.py").partition("; checksum")
    assert under_mpirun(EXAMPLES / "mpi4py" / f"{name}.py", ranks=2).startswith(f"{found}; checksum")


@pytest.mark.soak
@pytest.mark.parametrize("name", [*LOOPS, "train"])
def test_an_example_prints_the_same_as_its_twin_in_mpi4py(name):
    example, twin = RUN / f"{name}.py", EXAMPLES / "mpi4py" / f"{name}.py"
    printed = under_mpirun(example, ranks=3, ulfm=True)
    assert re.fullmatch(rf"{name}: .+\n", printed)
    assert printed == under_mpirun(twin, ranks=2)


@pytest.mark.soak
def test_the_example_with_pytorch_reaches_the_accuracy_that_it_asserts():
    assert re.fullmatch(r"train: test accuracy .+\n", under_mpirun(RUN / "train.py", ranks=2))


@cache
def in_one(*loops: str) -> str:
    return in_one_process(PROGRAMS / "examples.py", *(RUN / f"{name}.py" for name in loops))


@pytest.mark.soak
@pytest.mark.parametrize("loops", [LOOPS, ["train"]], ids=["numpy", "torch"])
@pytest.mark.parametrize("ranks", [2, 3, 4, 8])
def test_examples_compute_the_same_bits_on_any_number_of_ranks(loops, ranks):
    found = under_mpirun(PROGRAMS / "examples.py", *(RUN / f"{name}.py" for name in loops), ranks=ranks)
    assert len(re.findall(r"^\w+: [0-9a-f]{32}$", found, re.MULTILINE)) == len(loops)
    assert found == in_one(*loops)


@pytest.mark.soak
def test_the_smallest_graph_computes_its_sums():
    expected = "regression: 0, 105, 210, 315, 420, 525, 630, 735, 840, 945, 1050 as expected\n"
    assert in_one_process(EXAMPLES / "regression.py") == expected
    assert under_mpirun(EXAMPLES / "regression.py", ranks=4) == expected
    in_one_process(EXAMPLES / "regression.py", "--tasks", "1")


@pytest.mark.soak
def test_the_first_program_gives_the_same_weights_on_four_ranks_and_in_one_process():
    alone = in_one_process(PROGRAMS / "logreg.py")
    assert len(re.findall(r"\d\.\d+", alone)) == 64
    assert under_mpirun(PROGRAMS / "logreg.py", ranks=4) == alone


def killed(mpirun, script: Path, fault: str, **options: str) -> spmd.Completed:
    """Run a graph on four ranks that `mpirun` starts, with a fault from which it recovers in place."""
    env = {f"TASKGRAPH_{name.upper()}": value for name, value in {"faults": fault, **options}.items()}
    done = mpirun.run(script, ranks=4, env=env | {"OMP_NUM_THREADS": "1"}, timeout_s=240)
    assert (done.status, "takes over" in done.stderr) == (0, True), done
    assert "NOT PROTECTED" not in done.stderr, done
    return done


@pytest.mark.soak
@pytest.mark.parametrize("name", GRAPHS)
def test_a_graph_agrees_with_its_reference_and_has_the_same_bits_after_the_loss_of_a_host(mpirun, name):
    script = EXAMPLES / f"{name}.py"
    undisturbed = in_one_process(script)
    assert re.fullmatch(rf"{name}: .+ checksum [0-9a-f]{{8}}\n", undisturbed)
    assert killed(mpirun, script, "kill-host host=0 epoch=10 phase=send", ranks_per_host="2").stdout == undisturbed


@pytest.mark.soak
@pytest.mark.parametrize(("name", "epoch"), [("dropout", 100), ("local_sgd", 15)])
def test_a_graph_with_pytorch_has_the_same_bits_after_a_kill(mpirun, tmp_path, monkeypatch, name, epoch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))  # PyTorch leaves a directory behind
    script = EXAMPLES / f"{name}.py"
    undisturbed = in_one_process(script)
    assert re.fullmatch(rf"{name}: .+ checksum [0-9a-f]{{8}}\n", undisturbed)
    assert killed(mpirun, script, f"kill rank=1 epoch={epoch} phase=send").stdout == undisturbed


@pytest.mark.soak
def test_training_on_files_logs_the_loss_of_scikit_learn_and_the_same_after_a_kill(mpirun, tmp_path, monkeypatch):
    from sklearn import datasets, linear_model, metrics, preprocessing

    monkeypatch.chdir(tmp_path)
    script, log = EXAMPLES / "shards.py", tmp_path / "loss.csv"
    in_one_process(script, "data", "--sample")
    printed, logged = in_one_process(script, "data"), log.read_text()
    x, y = datasets.load_breast_cancer(return_X_y=True)
    x = preprocessing.add_dummy_feature(preprocessing.scale(x))
    model = linear_model.LogisticRegression(fit_intercept=False, tol=1e-10).fit(x, y, sample_weight=10 / len(x))
    assert float(logged.split(",")[-1]) == pytest.approx(metrics.log_loss(y, model.predict_proba(x)), rel=1e-5)
    log.unlink()
    done = mpirun.run(script, args=["data"], ranks=2, env={"TASKGRAPH_FAULTS": "kill rank=0 epoch=150"}, cwd=tmp_path)
    assert (done.status, done.stdout, "takes over" in done.stderr) == (0, printed, True), done
    assert log.read_text() == logged


def from_manual(name: str, directory: Path) -> tuple[Path, str, list[str]]:
    """Save the first program of a page. Return it, the fault of the run that follows it, and what that prints."""
    found = blocks(ROOT / {"descent.py": "README.md", "relax.py": "docs/loops/steps.md"}[name])
    launcher = {"relax.py": "taskgraph run -n 2 ", "descent.py": "mpirun -n 4 python examples/"}[name]
    session = "".join(block.code for block in found if block.language == "console")
    ((fault, output),) = re.findall(rf'\$ TASKGRAPH_FAULTS="(.*)" {launcher}{name}\n((?:[^$].*\n)*)', session)
    programs = [block.code for block in found if block.language == "python"]
    (directory / name).write_text(programs[0], encoding="utf-8")
    return directory / name, fault, [line for line in output.splitlines() if not line.startswith("taskgraph: ")]


@pytest.mark.soak
@pytest.mark.usefixtures("new_account")
def test_the_script_of_the_guide_to_steps_keeps_its_work_and_prints_what_the_guide_shows(tmp_path):
    script, fault, shown = from_manual("relax.py", tmp_path)
    shares_cores = {"OMPI_MCA_mpi_yield_when_idle": "1"}  # with the tests beside this one
    done = scripts.run(script, ranks=2, faults=fault, env=shares_cores)
    printed = done.stdout.splitlines()
    assert (done.status, list(dict.fromkeys(printed))) == (0, shown), done  # the steps since a snapshot print twice
    assert printed.count(shown[0]) == 1
    assert re.search("goes on at step [1-9]", done.stderr), done
    assert "NOT PROTECTED" not in done.stderr, done


@pytest.mark.parametrize("path", ["examples/descent.py", "examples/steps/relax.py"])
def test_the_demo_and_the_test_of_wheels_run_a_program_of_the_manual(path, tmp_path):
    script, _, printed = from_manual(Path(path).name, tmp_path)
    shown, example = (ast.parse(file.read_text(encoding="utf-8")) for file in (script, ROOT / path))
    assert list(map(ast.dump, shown.body)) == list(map(ast.dump, example.body[1:]))
    assert path in (ROOT / "Makefile").read_text(encoding="utf-8")
    assert f"'{printed[-1]}'" in (ROOT / "buildsystem" / "test-wheel.sh").read_text(encoding="utf-8")


@pytest.mark.essential
@pytest.mark.usefixtures("new_account")
def test_the_graph_of_the_readme_survives_its_kill_and_prints_what_the_readme_shows(mpirun, tmp_path):
    script, fault, shown = from_manual("descent.py", tmp_path)
    assert in_one_process(script).splitlines() == killed(mpirun, script, fault).stdout.splitlines() == shown


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_the_demo_shows_both_kinds_of_recovery():
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("TASKGRAPH_", "MAKE"))}
    command = ["make", "--assume-old=build", "demo"]
    done = subprocess.run(command, cwd=ROOT, env=plain, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr
    undisturbed, recovered = re.findall(r"^\[.*\]$", done.stdout, re.MULTILINE)
    assert recovered == undisturbed
    assert re.search("takes over.*goes on at step [1-9]", done.stderr, re.DOTALL), done.stderr
