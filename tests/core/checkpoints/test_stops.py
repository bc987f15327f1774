"""A job that is stopped, or that fails, saves what there is; and it leaves no process behind."""

from __future__ import annotations

import os
import re
import signal
import sys
import tempfile
import textwrap
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER, processes
from taskgraph.testing.spmd import RunningJob

PROGRAM = Path(__file__).parents[2] / "programs" / "stoppable.py"
TOTAL, AT = "total 132", 6
LIMIT_S = 90.0
LAUNCHERS = {
    "python": [sys.executable],
    "mpirun": mpirun.command(2, [], ulfm=True),
    "taskgraph run": [sys.executable, "-m", "taskgraph", "run", "-n", "2"],
}


@contextmanager
def started(launcher, *arguments, program=PROGRAM, **options):
    home = Path(tempfile.mkdtemp(prefix="stops-"))
    (home / "tmp").mkdir()
    environ = mpirun.environment(os.environ, home / "tmp") | {MARKER: uuid.uuid4().hex}
    environ |= {f"TASKGRAPH_{name.upper()}": str(value) for name, value in options.items()}
    with RunningJob([*LAUNCHERS[launcher], str(program), *map(str, arguments)], environ, home, None) as job:
        yield job


def waiting_pid(job):
    return int(job.wait_for_line(r"^waits (\d+)")[1])


def step_named(done):
    return int(re.findall(r"same command to resume at step (\d+)", done.stderr)[-1])


def assert_resumes_at(step, folder):
    with started("python", folder, "nothing", resume="changed") as job:  # it has another command line
        done = job.finish(LIMIT_S)
    assert done.stdout.splitlines() == [*(f"step {number}" for number in range(step, 12)), TOTAL], done


@pytest.mark.soak
@pytest.mark.parametrize("launcher", ["python", "mpirun"])
def test_a_signal_in_a_long_step_saves_the_last_boundary_at_once_and_then_the_next(launcher, tmp_path):
    with started(launcher, tmp_path, "long step") as job:
        os.kill(waiting_pid(job), signal.SIGUSR1)
        job.wait_for_line("is complete; run.* The job will wait up to")
        (tmp_path / "go").touch()
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY, done
    last = int(re.findall(r"^step (\d+)", done.stdout, re.MULTILINE)[-1])
    assert step_named(done) == last + 1 > AT
    assert_resumes_at(last + 1, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("step", [3, 4])
@pytest.mark.parametrize("launcher", ["mpirun", "taskgraph run"])
def test_a_large_state_with_slow_steps_loses_no_step_by_a_signal(launcher, step, tmp_path, monkeypatch):
    program = PROGRAM.with_name("large_and_slow.py")
    monkeypatch.setenv("STEP_S", "6")
    with started(launcher, tmp_path, program=program) as job:
        job.wait_for_line(f"^step {step}", LIMIT_S)
        job.kill(signal.SIGUSR1)
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY, done
    assert "failed" not in done.stderr
    saved = step_named(done)
    assert done.stdout.splitlines()[-1] == f"step {saved - 1}", done
    assert step < saved <= step + 2  # tasks that hear of the signal within a step may agree on the end of the next
    monkeypatch.setenv("STEP_S", "0")
    with started(launcher, tmp_path, program=program) as job:
        done = job.finish(LIMIT_S)
    assert done.stdout.splitlines() == [*(f"step {one}" for one in range(saved, 7)), "total 84.0 84.0"], done


@pytest.mark.soak
@pytest.mark.parametrize("launcher", ["python", "mpirun", "taskgraph run"])
def test_a_step_that_outlasts_the_timeout_is_given_up_and_the_status_is_75(launcher, tmp_path):
    with started(launcher, tmp_path, "long step", stop_timeout_s=1, abort_grace_s=0.2) as job:
        os.kill(waiting_pid(job), signal.SIGUSR1)
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY, done
    assert "failed" not in done.stderr
    assert step_named(done) <= AT
    assert_resumes_at(step_named(done), tmp_path)


@pytest.mark.soak
def test_ctrl_c_in_a_terminal_loses_no_step(tmp_path):
    with started("taskgraph run", tmp_path, "long step") as job:
        waiting_pid(job)
        os.killpg(job.pid, signal.SIGINT)
        job.wait_for_line("The job will wait up to")
        (tmp_path / "go").touch()
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY, done
    assert step_named(done) > AT


def test_sigterm_to_all_processes_at_once_loses_no_step(tmp_path):
    with started("taskgraph run", tmp_path, "long step") as job:
        waiting_pid(job)
        for process in processes(job.marker):
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGTERM)
        job.wait_for_line("The job will wait up to")
        (tmp_path / "go").touch()
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY, done
    assert step_named(done) > AT
    assert_resumes_at(step_named(done), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("launcher", ["python", "mpirun"])
def test_an_error_saves_the_last_snapshot_and_the_mended_program_goes_on_from_it(launcher, tmp_path):
    with started(launcher, tmp_path, "error") as job:
        done = job.finish(LIMIT_S)
    assert done.status == 1, done
    assert "NameError: name 'totl' is not defined" in done.stderr
    assert 0 < step_named(done) <= AT
    assert_resumes_at(step_named(done), tmp_path)


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("launcher", ["python", "mpirun"])
def test_a_function_without_steps_is_said_to_be_unprotected_and_to_ignore_the_signal(launcher, tmp_path):
    with started(launcher, tmp_path, "range") as job:
        os.kill(waiting_pid(job), signal.SIGUSR1)
        job.wait_for_line("it received SIGUSR1, but the function has not reached a loop over comm.steps")
        (tmp_path / "go").touch()
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert done.stderr.count("add ended without a loop over comm.steps, so it was not protected") == 1


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("launcher", ["python", "mpirun"])
def test_a_second_signal_ends_a_function_without_steps(launcher, tmp_path):
    with started(launcher, tmp_path, "range", abort_grace_s=0.2) as job:
        pid = waiting_pid(job)
        os.kill(pid, signal.SIGTERM)
        job.wait_for_line("another signal ends it now")
        os.kill(pid, signal.SIGTERM)
        done = job.finish(LIMIT_S)
    assert done.status == 1, done
    assert "has no state to save" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("event", "faults"), [("pool", ""), ("child", "kill rank=1 step=6")])
def test_children_of_a_rank_end_by_sigterm_and_with_their_rank(event, faults, tmp_path):
    with started("mpirun", tmp_path, event, faults=faults) as job:
        done = job.finish(LIMIT_S)
    assert (done.status, done.stdout.splitlines()[-1]) == (0, TOTAL), done


INTERRUPTED = """
    import signal, sys, time
    import taskgraph as tg

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a test may run where it is ignored

    def work(comm, how):
        try:
            for step in comm.steps(10**6 if how else 40):
                if comm.rank == 0 and step == 30 and how:
                    print("going", flush=True)
                    while True:
                        time.sleep(0.01)
                time.sleep(0.005)
                comm.barrier()
        except KeyboardInterrupt:
            if how == "raise":
                raise
            return "caught by", comm.rank
        finally:
            print("cleaned up", comm.rank)

    print(tg.run(work, args=(sys.argv[2],), tasks=2, name="work", checkpoint=sys.argv[1], inputs={}, progress="off"))
"""


@pytest.mark.parametrize(("how", "status", "result"), [("catch", 0, ["('caught by', 0)"]), ("raise", -2, [])])
def test_ctrl_c_is_raised_in_each_task_and_the_job_can_resume(tmp_path, how, status, result):
    program = tmp_path / "driver.py"
    program.write_text(textwrap.dedent(INTERRUPTED))
    with started("python", tmp_path / "saved", how, program=program) as job:
        job.wait_for_line("going")
        job.kill(signal.SIGINT)
        done = job.finish(LIMIT_S)
    assert done.status == status, done
    assert sorted(done.stdout.splitlines()) == [*result, "cleaned up 0", "cleaned up 1", "going"]
    assert 0 < step_named(done) <= 30
    program.write_text(program.read_text().replace('progress="off"', 'progress="off", resume="changed"'))
    with started("python", tmp_path / "saved", "", program=program) as job:
        assert "goes on from checkpoint" in job.finish(LIMIT_S).stderr


ABORTED = """
    import os, signal, sys, time
    from mpi4py import MPI
    import taskgraph as tg
    from taskgraph.core.system.waiter import fork

    fork.outlives_ranks = lambda: False  # as under srun
    pids = MPI.COMM_WORLD.allgather(os.getpid())

    class Waits(tg.Task):
        def set_epoch(self, ctx, epoch):
            ctx.compose(self.step)

        def step(self, ins, outs):
            time.sleep(0.05)
            if self.ctx.epoch == 5 and os.getpid() == pids[1]:
                os.kill(pids[0], signal.SIGTERM)
                os.kill(pids[1], signal.SIGKILL)

    job = tg.Job("aborted", num_tasks=2, epochs=10_000, checkpoint=sys.argv[1], protect_every=1)
    job.set_task_builder(lambda task_id: Waits())
    print("status", job.start(), flush=True)
"""


@pytest.mark.soak
def test_the_sigterm_that_follows_an_abort_under_slurm_26_05_is_no_request_to_stop(mpirun, tmp_path):
    """Slurm sends SIGTERM to the other ranks as the aborting one exits, and SIGKILL only after ``KillWait``."""
    done = mpirun.start(ABORTED, ranks=2, args=[tmp_path], ulfm=True).finish(LIMIT_S)
    assert "status 1" in done.stdout and "the launcher has ended the other ranks after a death" in done.stderr, done
