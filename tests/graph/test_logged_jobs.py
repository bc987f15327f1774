"""Real jobs have the same log with failures as without, and show its newest values."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.record.format import decode
from tests.cli.test_chaos import chaos

PROGRAM = Path(__file__).parents[1] / "programs" / "logged.py"


def expected():
    yield "epoch,task,name,value"
    for epoch in range(1000):
        yield from (f"{epoch},{task},loss,{(task + 1) / (epoch + 1)}" for task in range(4))
        if epoch % 100 == 99:
            yield f"{epoch},3,seen,{epoch}"


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("kind", "fault"),
    [("ahead", "kill rank=1 epoch=500"), ("graph", "kill-host host=0 epoch=500"), ("loop", "kill rank=1 step=500")],
)
def test_each_value_is_there_once_and_none_from_past_the_end(mpirun, tmp_path, kind, fault):
    options = {"log": "log.csv", "record": "run.json", "faults": fault, "progress": "bar"}
    options |= {"backups": "1", "ranks_per_host": "1"} if "host" in fault else {}
    env = {f"TASKGRAPH_{name.upper()}": value for name, value in options.items()}
    done = mpirun.run(PROGRAM, args=[kind], ranks=3, ulfm=True, env=env, cwd=tmp_path)
    assert (done.status, "takes over" in done.stderr, "loss 0." in done.stderr) == (0, True, True), done
    assert kind != "ahead" or "ranks had run past" in done.stderr
    assert (tmp_path / "log.csv").read_text().splitlines() == list(expected())
    assert not (tmp_path / "log.csv.parts").exists()
    assert [curve.newest.epoch for curve in decode((tmp_path / "run.json").read_bytes()).curves] == [999, 999]
    assert "seen 999" in CliRunner().invoke(main, ["top", "--once", str(tmp_path / "run.json")]).output


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["graph", "loop"])
def test_a_stopped_job_completes_its_log_on_other_ranks(mpirun, tmp_path, kind):
    env = {"TASKGRAPH_LOG": "log.csv", "TASKGRAPH_CHECKPOINT": "saved"}
    assert mpirun.run(PROGRAM, args=[kind], ranks=2, env=env | {"STOP_AT": "200"}, cwd=tmp_path).status == 75
    done = mpirun.run(PROGRAM, args=[kind], ranks=1, env=env, cwd=tmp_path)
    assert (done.status, "from checkpoint" in done.stderr) == (0, True), done
    assert (tmp_path / "log.csv").read_text().splitlines() == list(expected())


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_a_run_that_is_killed_20_times_has_the_log_of_a_calm_one(tmp_path):
    log = tmp_path / "log.csv"
    run = [sys.executable, "-m", "taskgraph", "run", "--oversubscribe", "--no-replace", "-n", 21, PROGRAM]
    phases = ["send", "commit", "compute"]
    faults = "; ".join(f"kill rank={rank} epoch={45 * (rank + 1)} phase={phases[rank % 3]}" for rank in range(20))
    options = ["--faults", faults, "--timeout", 240, "--output", log]
    done = chaos(*options, "--", *run, env={"TASKGRAPH_LOG": str(log)})
    assert done.returncode == 0, done.stdout + done.stderr
    assert " 20/20 " in done.stdout
