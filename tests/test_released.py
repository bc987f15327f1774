"""What users have stored with a release, and what they have written against it, works with this version."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest
from click.testing import CliRunner

import taskgraph as tg
from taskgraph.cli.main import main
from tests.helpers.forked import ForkServer
from tests.helpers.selection import imports_torch
from tests.released import samples

SAMPLES = sorted((path.parent.name, path.stem) for path in samples.HERE.glob("*/*.json") if path.stem != "sharded")
ESSENTIAL = [("fa7803d", "graph"), ("fa7803d", "variables")]
WITH_TORCH = [sample for sample in SAMPLES if imports_torch(samples.HERE / "programs" / f"{sample[1]}.py")]
GRAPHS = [release for release, program in SAMPLES if program == "graph"]


def expected(release: str, program: str) -> samples.Outcome:
    recorded = json.loads((samples.HERE / release / f"{program}.json").read_text())
    if program != "graph" and tuple(recorded["python"]) != sys.version_info[:2]:
        pytest.skip("the checkpoint of a loop contains code of the Python that wrote it")
    return samples.Outcome(recorded["steps"], recorded["result"])


def environ_of(release: str, program: str) -> dict[str, str]:
    return json.loads((samples.HERE / release / f"{program}.json").read_text()).get("environ", {})


@pytest.mark.parametrize(
    ("release", "program"),
    [
        pytest.param(*sample, marks=pytest.mark.essential if sample in ESSENTIAL else ())
        for sample in SAMPLES
        if sample not in WITH_TORCH
    ],
)
def test_a_checkpoint_of_a_release_is_resumed_to_the_same_bits(tmp_path, release, program):
    right = expected(release, program)
    samples.unpack(release, program, tmp_path)
    assert samples.run(tmp_path, program, **environ_of(release, program)) == right


@pytest.fixture(scope="module")
def forked_with_torch(tmp_path_factory):
    """Importing PyTorch takes ten times as long as resuming a sample."""
    environ = samples.ENVIRON | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path_factory.mktemp("cache"))}
    with closing(ForkServer(["torch", "torch._dynamo"], **environ)) as server:
        yield server


@pytest.mark.torch
@pytest.mark.parametrize(("release", "program"), WITH_TORCH)
def test_so_is_a_checkpoint_with_pytorch(forked_with_torch, tmp_path, release, program):
    right = expected(release, program)
    samples.unpack(release, program, tmp_path)
    alias = samples.prepare(tmp_path, program)
    done = forked_with_torch.run(tmp_path / f"{program}.py", alias=alias, **environ_of(release, program))
    assert (done.status, samples.Outcome.of(done.stdout)) == (0, right), done.stderr


@pytest.mark.soak_except(1)
@pytest.mark.parametrize(("release", "program"), [("fb009ce", "graph"), ("6dfedbe", "messages")])
def test_it_is_resumed_on_several_ranks_too(tmp_path, mpirun, release, program):
    right = expected(release, program)
    samples.unpack(release, program, tmp_path)
    samples.prepare(tmp_path, program)
    path = tmp_path / f"{program}.py"
    done = mpirun.run(path, ranks=2, env=samples.ENVIRON, cwd=tmp_path, ulfm=True, timeout_s=samples.LIMIT_S)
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
