"""A script with `tg.steps` stops with a checkpoint, and goes on from it, also after an edit."""

from __future__ import annotations

import signal
import subprocess
import sys

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.scripts import LIMIT_S, run, start, write

STOPPABLE = """
    rate, u = 1.0, np.zeros(3)
    for step in tg.steps(10):
        u += comm.allreduce(rate) / comm.size
        if step == 3 and comm.rank == 0 and once("stop"):
            say("waits")
            while not os.path.exists("heard"):
                time.sleep(0.01)
    say(u)
"""


def stopped(script, *arguments, **options):
    with start(script, *arguments, checkpoint="saved", **options) as job:
        job.wait_for_line("^waits", LIMIT_S)
        job.kill(signal.SIGUSR1)
        job.wait_for_line("to save a later state", LIMIT_S)
        (script.parent / "heard").touch()
        done = job.finish(LIMIT_S)
    assert done.status == 75, done
    assert "at step 4" in done.stderr
    assert "comm.steps" not in done.stderr
    return done


@pytest.mark.essential
def test_a_stopped_job_goes_on_with_as_many_ranks(tmp_path):
    script = write(tmp_path, f"\n    began = time.time(){STOPPABLE}    took = time.time() - began")
    stopped(script)
    assert np.array_equal(tg.load_checkpoint(tmp_path / "saved")[1]["u"], [4, 4, 4])
    refused = run(script, ranks=3, checkpoint="saved")
    assert refused.status
    assert "written by 2 ranks, and there are 3 now" in refused.stderr
    done = run(script, checkpoint="saved")
    assert (done.status, done.stdout) == (0, "[10. 10. 10.]\n"), done
    assert "goes on at step 4" in done.stderr
    assert done.stderr.count("the saved values take precedence: began is") == 1


@pytest.mark.soak
def test_an_edit_applies_and_a_finished_loop_gets_more_steps(tmp_path):
    stopped(write(tmp_path, STOPPABLE), ranks=None)
    edited = STOPPABLE.replace("rate, u = 1.0", "rate, u = 2.0")
    done = run(write(tmp_path, edited), ranks=None, checkpoint="saved")
    assert done.stdout == "[16. 16. 16.]\n", done
    assert "rate begins as 2.0, not 1.0" in done.stderr
    more = run(write(tmp_path, edited.replace("(10)", "(12)")), ranks=None, checkpoint="saved", resume="require")
    assert more.stdout == "[20. 20. 20.]\n", more
    assert "goes on at step 10" in more.stderr


@pytest.mark.soak
def test_a_single_process_gives_up_a_step_that_outlasts_the_timeout(tmp_path):
    script = write(tmp_path, STOPPABLE)
    with start(script, ranks=None, checkpoint="saved", stop_timeout_s=1) as job:
        job.wait_for_line("^waits", LIMIT_S)
        job.kill(signal.SIGUSR1)
        done = job.finish(50)
    assert done.status == 75, done
    assert "Traceback" not in done.stderr
    assert run(script, ranks=None, checkpoint="saved").stdout == "[10. 10. 10.]\n"


@pytest.mark.soak
def test_ranks_that_their_keeper_ends_at_a_stop_draw_no_complaint_of_the_launcher(tmp_path):
    with start(write(tmp_path, STOPPABLE), checkpoint="saved", stop_timeout_s=1, abort_grace_s=0.2) as job:
        job.wait_for_line("^waits", LIMIT_S)
        job.kill(signal.SIGUSR1)
        done = job.finish(LIMIT_S)
    assert done.status == 75, done
    assert all(line.startswith("taskgraph: ") for line in done.stderr.splitlines()), done


@pytest.mark.soak
def test_another_input_deck_is_refused(tmp_path):
    script = write(tmp_path, STOPPABLE.replace("= 1.0", "= float(np.loadtxt('deck'))"))
    (tmp_path / "deck").write_text("1")
    stopped(script, ranks=None)
    (tmp_path / "deck").write_text("5")
    done = run(script, ranks=None, checkpoint="saved")
    assert done.status == 1
    assert "deck has changed, and so rate begins as 5.0, not 1.0" in done.stderr


@pytest.mark.soak
def test_an_error_is_not_launched_again_and_leaves_a_checkpoint(tmp_path):
    source = """
        total = 0
        for step in tg.steps(8):
            if step == 5 and comm.rank == comm.size - 1 and once("bug"):
                raise ValueError("a bug")
            total += comm.allreduce(step) // comm.size
        say(total)
    """
    script = write(tmp_path, source)
    failed = run(script, checkpoint="saved")
    assert failed.status == 1, failed
    assert failed.stderr.count("ValueError: a bug") == 1
    assert "relaunch" not in failed.stderr
    done = run(script, checkpoint="saved")
    assert done.stdout == "28\n"
    assert "goes on at step 5" in done.stderr


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("keep", "status"), [("[u, v]", 0), ("[u]", 1)])
def test_check_says_whether_keep_is_whole(tmp_path, keep, status):
    source = f"""
        u, v = np.zeros(3), np.zeros(3)
        for step in tg.steps(100, keep={keep}):
            v += 1
            u += v
    """
    command = [sys.executable, "-m", "taskgraph", "check", str(write(tmp_path, source))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=tmp_path)
    assert done.returncode == status, done.stdout + done.stderr
