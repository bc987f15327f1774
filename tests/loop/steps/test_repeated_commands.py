"""The same command runs again, as in a chain of batch jobs, and its job may have finished."""

from __future__ import annotations

from click.testing import CliRunner

import taskgraph as tg
from taskgraph.cli.main import main
from taskgraph.config import Config
from taskgraph.loop.steps.job import has_finished_before
from tests.scripts import run, write

LOGGED = """
    rate, total = 1, 0
    log = open("log.txt", "w") if comm.rank == 0 else None
    for step in tg.steps(10):
        total += rate
        if log:
            print(step, total, file=log, flush=True)
        stop_at(5, step)
    say("total", total)
"""
STOPS = {"JOB_STOPS": ""}


def test_a_run_that_starts_afresh_keeps_the_final_state_of_the_last_one(tmp_path):
    script, saved = write(tmp_path, LOGGED), str(tmp_path / "saved")
    config = Config(name="script", num_tasks=1, checkpoint=saved)
    assert not has_finished_before(config)
    assert run(script, ranks=None, checkpoint=saved).status == 0
    assert run(script, ranks=None, checkpoint=saved, checkpoint_every=2, env=STOPS).status == 75
    assert has_finished_before(config)
    assert not tg.load_checkpoint(saved).is_final

    rows = CliRunner().invoke(main, ["checkpoint", "list", saved]).output.splitlines()
    (name,) = [row.split()[1] for row in rows if "final state" in row]
    assert CliRunner().invoke(main, ["checkpoint", "rewind", saved, name]).exit_code == 0
    assert tg.load_checkpoint(saved)[0]["total"] == 10
