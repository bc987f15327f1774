"""What users have stored with a release, and what they have written against it, works with this version."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import cache

import pytest
from click.testing import CliRunner

import taskgraph as tg
from taskgraph.cli.main import main
from tests.helpers.forked import OURS, ForkServer
from tests.helpers.selection import imports_torch
from tests.released import samples

SAMPLES = sorted((path.parent.name, path.stem) for path in samples.HERE.glob("*/*.json") if path.stem != "sharded")
IN_REAL_PROCESS = [("fa7803d", "graph"), ("2799431-3.14", "run_files")]
WITH_TORCH = [sample for sample in SAMPLES if imports_torch(samples.HERE / "programs" / f"{sample[1]}.py")]
GRAPHS = [release for release, program in SAMPLES if program == "graph"]
PYTHON = "{}.{}".format(*sys.version_info)
OF_RUN = {"3.11": ("6dfedbe", "messages"), "3.14": ("2799431-3.14", "messages")}

WITH_GENERATORS = ("variables",)
"""The frame of a program's generator fits only its own bytecode."""
WITH_BYTECODE = ("graph_closures", "messages", "pooled", "pooled_draws", "pooled_files")
"""These store lambdas, or keys of calls. Releases without digests of syntax trees have only their bytecode."""
WITHOUT_VERSION = ("611b5cb", "4963e70", "d683c4f", "45fb7a9")
"""Nothing in the pools of these releases shows which Python has written them."""
WITH_FILES = (
    "first_rows", "graph_appends", "graph_files", "graph_on_disk", "graph_settled", "listed", "run_files", "script",
    "study",
)  # fmt: skip
"""These have to import taskgraph themselves, since their files belong to the directory in which that happens."""

PRELOADED = *OURS, "taskgraph.graph.job", "taskgraph.state.inputs.evidence", "pandas", "scipy.sparse.linalg"


def recorded(release: str, program: str) -> dict:
    return json.loads((samples.HERE / release / f"{program}.json").read_text())


def expected(release: str, program: str) -> samples.Outcome:
    return samples.Outcome(recorded(release, program)["steps"], recorded(release, program)["result"])


def python_of(release: str, program: str) -> str:
    return "{}.{}".format(*recorded(release, program)["python"])


def is_refused(release: str, program: str) -> bool:
    has_bytecode = program in WITH_BYTECODE and not recorded(release, program).get("has_syntax")
    return python_of(release, program) != PYTHON and (program in WITH_GENERATORS or has_bytecode)


def marked(chosen):
    marks = dict.fromkeys(WITH_TORCH, pytest.mark.torch) | dict.fromkeys(IN_REAL_PROCESS, pytest.mark.essential)
    return [pytest.param(*sample, marks=marks.get(sample, ())) for sample in chosen]


@pytest.fixture(scope="module")
def resume(tmp_path_factory):
    """Return a function that runs a sample in a fork. Imports take many times as long as the sample itself."""
    environ = samples.ENVIRON | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.mktemp("cache"))}
    with ExitStack() as stack:
        server = cache(lambda *modules: stack.enter_context(closing(ForkServer(modules, **environ))))

        def run(directory, release, program, edit=lambda source: source):
            modules = ("numpy",) if program in WITH_FILES else PRELOADED
            modules = ("torch", "torch._dynamo") if (release, program) in WITH_TORCH else modules
            path, own = samples.prepare(directory, program), directory / f"{program}.py"
            own.write_text(edit(own.read_text()))
            launch = shutil.copy(samples.HERE / "launch.py", directory)
            return server(*modules).run(launch, path, **recorded(release, program).get("environ", {}))

        yield run


@pytest.mark.parametrize(("release", "program"), marked(one for one in SAMPLES if not is_refused(*one)))
def test_a_checkpoint_of_a_release_is_resumed_to_the_same_bits(resume, tmp_path, release, program):
    right = expected(release, program)
    samples.unpack(release, program, tmp_path)
    if program in samples.WITH_JOURNAL or (release, program) in IN_REAL_PROCESS:
        assert samples.run(tmp_path, program, **recorded(release, program).get("environ", {})) == right
    else:
        done = resume(tmp_path, release, program)
        assert (done.status, samples.Outcome.of(done.stdout)) == (0, right), done.stderr


def stored_work(directory):
    """Return the files of the checkpoints. The notes beside them describe runs, also one that is refused."""
    files = (path for path in directory.glob("checkpoints/**/*") if path.is_file())
    return {path: path.read_bytes() for path in files if not path.parent.name.startswith("notes.")}


@pytest.mark.parametrize(("release", "program"), marked(one for one in SAMPLES if is_refused(*one)))
def test_bytecode_of_another_python_is_refused_and_the_work_is_kept(resume, tmp_path, release, program):
    samples.unpack(release, program, tmp_path)
    before = stored_work(tmp_path)
    done = resume(tmp_path, release, program)
    message = next(line for line in reversed(done.stderr.splitlines()) if "ForeignCode" in line)

    assert (done.status, samples.Outcome.of(done.stdout)) == (1, ([], None)), done.stderr
    if release in WITHOUT_VERSION and program.startswith("pooled"):
        assert f"another Python than {PYTHON}" in message
    else:
        assert f"Python {python_of(release, program)}" in message and f"Python {PYTHON} cannot" in message
    assert "The saved work is kept" in message and "has changed" not in done.stderr
    assert stored_work(tmp_path) == before
    loaded = tg.load_checkpoint(tmp_path / "checkpoints")
    assert loaded.epoch > 0 and all(dict(loaded[task]) is not None for task in loaded)


def elsewhere(source):
    return f"# a comment\n{source}\n\ndef unused():\n    return 1\n"


@pytest.mark.parametrize(
    ("release", "program"),
    [(release, program) for release in ("2799431-3.14", "92a4a80") for program in ("graph_delays", "script")],
)
def test_an_edit_elsewhere_is_told_apart_only_by_the_python_that_has_written_it(resume, tmp_path, release, program):
    samples.unpack(release, program, tmp_path)
    before = stored_work(tmp_path)
    done = resume(tmp_path, release, program, elsewhere)
    if python_of(release, program) == PYTHON or (release, program) == ("92a4a80", "script"):  # which has no digests
        assert (done.status, samples.Outcome.of(done.stdout)) == (0, expected(release, program)), done.stderr
    else:
        assert f"between Python {python_of(release, program)} and Python {PYTHON}" in done.stderr
        assert (done.status, stored_work(tmp_path)) == (1, before), done.stderr


@pytest.mark.parametrize("release", ["7ec8876", "7ec8876-3.14"])
@pytest.mark.parametrize("program", ["graph_closures", "run_closures"])
def test_with_digests_of_syntax_any_python_tells_it_apart(resume, tmp_path, release, program):
    samples.unpack(release, program, tmp_path)
    done = resume(tmp_path, release, program, elsewhere)
    assert (done.status, samples.Outcome.of(done.stdout)) == (0, expected(release, program)), done.stderr


def test_the_variables_of_a_closure_are_restored_beside_a_new_value(resume, tmp_path):
    def edit(source):
        source = source.replace("    offset =", "    unused = [1]\n    offset =").replace(
            "+ early(", "* len(unused) + early("
        )
        return source.replace('name="run_closures"', 'name="run_closures", resume="changed"')

    samples.unpack("7ec8876-3.14", "run_closures", tmp_path)
    done = resume(tmp_path, "7ec8876-3.14", "run_closures", edit)
    assert "unused is new" in done.stderr
    assert (done.status, samples.Outcome.of(done.stdout)) == (0, expected("7ec8876-3.14", "run_closures"))


def test_an_edit_of_the_tasks_never_resumes_a_release(resume, tmp_path):
    samples.unpack("2799431-3.14", "graph_loaded", tmp_path)
    done = resume(tmp_path, "2799431-3.14", "graph_loaded", lambda source: source.replace("1000 * epoch", "9 * epoch"))
    assert "the code of Node.step " in done.stderr
    assert samples.Outcome.of(done.stdout).steps[:1] == ([0] if PYTHON == "3.14" else [])


@pytest.mark.soak_except(1)
@pytest.mark.parametrize(
    ("release", "program"), [("fb009ce", "graph"), OF_RUN.get(PYTHON, ("2799431-3.14", "run_files"))]
)
def test_it_is_resumed_on_several_ranks_too(tmp_path, mpirun, release, program):
    right = expected(release, program)
    samples.unpack(release, program, tmp_path)
    samples.prepare(tmp_path, program)
    path = tmp_path / f"{program}.py"
    environ = samples.ENVIRON | recorded(release, program).get("environ", {})
    done = mpirun.run(path, ranks=2, env=environ, cwd=tmp_path, ulfm=True, timeout_s=samples.LIMIT_S)
    assert samples.Outcome.of(done.stdout) == right, done


@pytest.mark.torch
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_ddp_and_fsdp2_go_on_from_two_ranks_of_a_release_with_any_number(tmp_path, ranks):
    right = expected("fa7803d", "sharded")
    samples.unpack("fa7803d", "sharded", tmp_path)
    options = {"TASKGRAPH_OTHER_RANKS": "1", "TASKGRAPH_RESUME": "changed"}  # it was written in another directory
    done = samples.run(tmp_path, "sharded", samples.with_torch(ranks), **options)
    assert done.steps == right.steps
    assert json.loads(done.result) == pytest.approx(json.loads(right.result), rel=1e-4)


def test_a_study_of_a_release_keeps_its_finished_jobs_once_it_has_adopted_a_code_version(tmp_path):
    right = expected("45fb7a9", "study")
    samples.unpack("45fb7a9", "study", tmp_path)
    finished = set(tmp_path.glob("checkpoints/spin-up*/*/manifest")) | set(
        tmp_path.glob("checkpoints/trial/*/manifest")
    )
    samples.prepare(tmp_path, "study")
    source = (tmp_path / "study.py").read_text()
    for resume, steps in [("changed", right.steps), ("idempotent", [])]:
        (tmp_path / "study.py").write_text(source.replace('"idempotent"', f"{resume!r}, code_version=1"))
        command, environ = [sys.executable, "study.py"], os.environ | samples.ENVIRON
        done = subprocess.run(
            command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=samples.LIMIT_S
        )
        assert samples.Outcome.of(done.stdout) == (steps, right.result), done.stderr
        assert "starts from the beginning" not in done.stderr and all(path.exists() for path in finished)


def test_other_programs_read_the_packed_rows_of_a_release(tmp_path):
    samples.unpack("6af5753-3.14", "graph_stretches", tmp_path)
    loaded = tg.load_checkpoint(tmp_path / "checkpoints")
    rows = [{"epoch": epoch, "loss": at / 2} for epoch in range(loaded.epoch) for at in range(100)]
    assert loaded.epoch and repr(loaded[0]["rows"]) == repr(["first", *rows])


def test_checkpoints_of_this_version_follow_those_of_format_1_and_replace_them(tmp_path):
    samples.unpack("fb009ce", "graph", tmp_path)
    old = set(tmp_path.glob("checkpoints/graph/*"))
    assert samples.run(tmp_path, "graph", STOP_AT="12").steps == [12, 13]  # 13 runs for its record
    assert samples.run(tmp_path, "graph", STOP_AT="12") == (list(range(13, 20)), expected("fb009ce", "graph").result)
    assert not old & set(tmp_path.glob("checkpoints/graph/*"))


@pytest.mark.slow
@pytest.mark.parametrize("release", GRAPHS)
def test_other_programs_and_the_commands_read_it(tmp_path, release):
    samples.unpack(release, "graph", tmp_path)
    url, right = str(tmp_path / "checkpoints"), expected(release, "graph")
    loaded = tg.load_checkpoint(url)
    seen = json.loads(loaded[0]["seen"])
    assert len(seen) == loaded.epoch == right.steps[0]
    assert loaded[0]["table"][: len(seen)].tolist() == seen
    assert str(seen).removesuffix("]") in right.result
    for command, said in (
        ("list", f"* graph                {loaded.epoch}."),
        ("verify", "all intact"),
        ("show", "sums"),
    ):
        done = CliRunner().invoke(main, ["checkpoint", command, url])
        assert (done.exit_code, said in done.output) == (0, True), done.output
