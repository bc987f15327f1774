"""A job outlives the terminal that has started it, and the reader of its output."""

from __future__ import annotations

import os
import signal

import pytest

from tests.helpers.scripts import LIMIT_S, run, start, write

WAITS = """
    total = 0
    for step in tg.steps(10):
        total += comm.allreduce(step)
        if step == 3:
            say("waits")
            while not os.path.exists("go on"):
                time.sleep(0.01)
    say("total", total)
"""
WITHOUT_READER = ("bash", "-c", 'exec 3> >(:); wait $!; exec "$@" >&3 2>&3', "bash")
"""Runs a command whose output goes into a pipe that its reader has closed."""


def test_under_nohup_a_job_runs_to_its_end_although_its_process_group_gets_sighup(tmp_path):
    with start(write(tmp_path, WAITS), within=["nohup"], checkpoint="saved") as job:
        job.wait_for_line("^waits", LIMIT_S)
        os.killpg(job.pid, signal.SIGHUP)
        (tmp_path / "go on").touch()
        done = job.finish(LIMIT_S)
    assert (done.status, done.stdout) == (0, "waits\ntotal 90\n"), done
    assert "launching it again" not in done.stderr


@pytest.mark.soak
def test_under_nohup_the_supervisor_can_still_end_its_launcher(tmp_path):
    with start(write(tmp_path, WAITS), within=["nohup"]) as job:
        job.wait_for_line("^waits", LIMIT_S)
        job.kill(signal.SIGTERM)
        done = job.finish(LIMIT_S)
    assert done.status == 128 + signal.SIGTERM, done
    assert "killing it" not in done.stderr


@pytest.mark.soak
def test_a_job_whose_output_nobody_reads_is_relaunched_and_finishes(tmp_path):
    source = """
    for step in tg.steps(60):
        say("step", step)
        time.sleep(0.01)  # so that the launcher writes each line by itself
        if step == 40:
            die_once()
    open(f"finished.{comm.rank}", "w").close()
    """
    assert run(write(tmp_path, source), within=WITHOUT_READER).status == 0
    assert len(list(tmp_path.glob("finished.*"))) == 2


def test_a_single_process_whose_messages_nobody_reads_stops_and_resumes_with_the_usual_status(tmp_path):
    script = write(tmp_path, "for step in tg.steps(10):\n    stop_at(5, step)")
    options = {"ranks": None, "within": WITHOUT_READER, "checkpoint": "saved", "progress": "lines"}
    assert run(script, env={"JOB_STOPS": ""}, **options).status == 75
    assert run(script, **options).status == 0
