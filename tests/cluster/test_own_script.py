"""A user's own batch script, with plain ``mpirun`` or ``srun`` and no option for taskgraph, loses no work."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest
from batch import RING, assert_nothing_left, kill, pids, ranks
from lab import HEAD

import taskgraph as tg
from taskgraph.core.system.mpi_version import built_with
from tests.programs.batch import plain

PROGRAMS = RING.with_name("batch")
GRAPH = PROGRAMS / "as_graph.py"
EPOCHS, MS = 40, 200
THREE = ("--nodes=3", "--ntasks-per-node=2")
IS_OPEN_MPI = built_with().name == "Open MPI"  # `make mpich-cluster-test` runs some of these tests too
LAUNCHERS = {"mpirun": "mpirun --bind-to none -n 6", "srun": "srun --mpi=pmix"}
MISSING = "THE RESULT IS MISSING"
SHARED_TMP = pytest.mark.site(has_private_tmp=False)
"""Without it, Slurm removes whatever a job leaves in shared memory."""


class Script:
    """Submits batch scripts that share a directory. Periodic checkpoints are too rare to matter."""

    def __init__(self, lab, submit):
        self._submit = submit
        self.directory = lab.directory / f"case-{time.time_ns()}"
        self.directory.mkdir()
        self.place = self.directory / "saved"

    def line(self, launcher="mpirun", program=GRAPH, arguments=(EPOCHS, MS)):
        return f"{LAUNCHERS.get(launcher, launcher)} {shlex.join(map(str, [sys.executable, program, *arguments]))}"

    def submit(self, text, *sbatch, env=None):
        settings = {
            "OMPI_MCA_mpi_yield_when_idle": "1",
            "TORCHINDUCTOR_CACHE_DIR": str(self.directory),
            "TASKGRAPH_CHECKPOINT": str(self.place),
            "TASKGRAPH_CHECKPOINT_EVERY": "100000",
        }
        # The last command keeps the shell from replacing itself by the launcher.
        command = ["bash", "-c", f"{text}\nexit $?"]
        return self._submit(command, *THREE, f"--chdir={self.directory}", *sbatch, env=settings | (env or {}))


@pytest.fixture
def script(lab, submit):
    return Script(lab, submit)


def restarts(lab, job):
    return int(re.findall(r"Restarts=(\d+)", lab.admin(HEAD, "scontrol", "-o", "show", "job", job.number))[0])


def assert_no_work_lost(*jobs, expected=None, most_repeated=3):
    """The jobs end with the plain result. An epoch is under way, and the copy of the one before may be too."""
    text = "".join(job.text() for job in jobs)
    assert jobs[-1].results() == (expected or plain.results(EPOCHS)), text
    epochs = [epoch for job in jobs for epoch in job.epochs()]
    assert max(before - after + 1 for before, after in pairwise(epochs)) <= most_repeated, text


def resume(lab, script, first, line, **expectations):
    assert MISSING in first.text().splitlines()[-1] or "the checkpoint is complete" in first.text(), first.text()
    assert not first.results() and restarts(lab, first) == 0, first.text()
    assert_nothing_left(lab, lab.names)
    second = script.submit(line)
    assert second.finish() == "COMPLETED" and MISSING not in second.text(), second.text()
    assert_no_work_lost(first, second, **expectations)
    assert_nothing_left(lab, lab.names)
    assert not [path.name for path in script.place.glob("*/*") if path.name.startswith(("live", "rescue"))]
    return second


# ---- Slurm ends the job ----


@SHARED_TMP
@pytest.mark.parametrize("launcher", [*LAUNCHERS, "taskgraph run"])
def test_a_cancelled_job_resumes_where_it_was_and_does_not_come_back_by_itself(lab, script, launcher):
    job = script.submit(script.line(launcher))
    job.wait_for_line("^epoch 20$")
    lab.run(HEAD, "scancel", job.number)
    assert job.finish() == "CANCELLED" and "because" not in job.text().splitlines()[-1], job.text()
    resume(lab, script, job, script.line(launcher))


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_job_has_a_checkpoint_before_its_time_limit_and_keeps_what_it_does_afterwards(lab, script, launcher):
    epochs = 450  # Slurm looks at the limits every 30 s
    job = script.submit(script.line(launcher, arguments=(epochs, MS)), "--time=1")
    lab.wait_for(lambda: list(script.place.glob("*/*/manifest")), "there is a checkpoint", 90)
    end = lab.admin(HEAD, "squeue", "-h", "-j", job.number, "-o", "%e", env={"SLURM_TIME_FORMAT": "%s"})
    assert time.time() < int(end), job.text()
    early = tg.load_checkpoint(script.place).epoch
    assert job.finish() == "TIMEOUT" and max(job.epochs()) > early + 20, job.text()
    resume(lab, script, job, script.line(launcher, arguments=(epochs, 0)), expected=plain.results(epochs))


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_requeued_job_goes_on_where_it_was(lab, script, launcher):
    job = script.submit(script.line(launcher))
    job.wait_for_line("^epoch 20$")
    lab.run(HEAD, "scontrol", "requeue", job.number)
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 1), job.text()
    assert_no_work_lost(job)
    assert_nothing_left(lab, lab.names)


@pytest.mark.parametrize("launcher", ["srun" if IS_OPEN_MPI else "mpirun"])
def test_a_dead_rank_that_ends_the_launch_costs_no_work(lab, script, launcher):
    job = script.submit(script.line(launcher))
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", ranks(lab, "n2", GRAPH)[0])
    assert job.finish() == "FAILED"
    resume(lab, script, job, script.line(launcher))


# ---- lost hosts ----


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize(
    ("host", "silently"), [("n2", False), ("n2", True), ("n1", False), ("n1", True)], ids=lambda value: str(value)
)
def test_a_job_that_loses_a_host_comes_back_before_the_jobs_that_depend_on_it(lab, script, launcher, host, silently):
    epochs = 300  # a job that recovers in place is still running when Slurm notices the loss
    line = script.line(launcher, arguments=(epochs, "MS")).replace(" MS", " $(cat ms)")
    # A host that returns at once still gets Slurm's order to kill the old step, so the new one needs another number.
    job = script.submit(f'[ -z "$SLURM_RESTART_COUNT" ] || srun true\n{line}', "--hold")
    (script.directory / "ms").write_text(str(MS))
    dependent = script.submit("echo too early", f"--dependency=afterok:{job.number}", "--nodes=1")
    lab.run(HEAD, "scontrol", "release", job.number)
    job.wait_for_line("^epoch 20$")
    lab.power_off(host, silently=silently)
    (script.directory / "ms").write_text("0")
    lab.wait_for(lambda: lab.state(job.number) not in ("RUNNING", "COMPLETING"), "the job has left its hosts", 120)
    assert (restarts(lab, job), lab.state(dependent.number)) == (1, "PENDING"), job.text()
    assert_nothing_left(lab, [name for name in lab.names if name != host])
    lab.reboot(host)
    assert job.finish() == "COMPLETED", job.text()
    assert dependent.finish() == "COMPLETED"
    assert "this is restart 1 of Slurm job" in job.text()
    assert_no_work_lost(job, expected=plain.results(epochs))


@SHARED_TMP
def test_a_job_that_loses_a_daemon_is_requeued_and_its_next_run_says_why(lab, script):
    job = script.submit(script.line())
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 1), job.text()
    assert "it was requeued because mpirun lost its daemon" in job.text()
    assert_no_work_lost(job)
    assert_nothing_left(lab, lab.names)


def test_a_job_that_may_not_be_requeued_ends_its_output_with_the_missing_result(lab, script):
    job = script.submit(script.line(), "--no-requeue")
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    job.finish()
    assert "was not requeued, because it was submitted without --requeue" in job.text().splitlines()[-1], job.text()
    resume(lab, script, job, script.line())


def test_snapshots_are_saved_while_the_script_goes_on_and_a_job_that_is_cancelled_then_stays_away(lab, script):
    job = script.submit(f"{script.line()}\nsrun -N1 -n1 echo next step\nsleep 100")
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    job.wait_for_line("^next step$", 30)
    lab.wait_for(lambda: list(script.place.glob("*/*/manifest")), "there is a checkpoint")
    assert (lab.state(job.number), restarts(lab, job)) == ("RUNNING", 0)
    lab.run(HEAD, "scancel", job.number)
    assert job.finish() == "CANCELLED"
    resume(lab, script, job, script.line())


def test_a_script_that_runs_the_command_again_at_once_gets_the_rescue_and_is_not_requeued(lab, script):
    job = script.submit(f"{script.line()}\n{script.line()}")
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 0) and MISSING not in job.text(), job.text()
    assert_no_work_lost(job)
    assert_nothing_left(lab, lab.names)


def test_only_the_task_of_an_array_that_has_lost_its_daemon_comes_back(lab, script):
    job = script.submit(f'echo "task $SLURM_ARRAY_TASK_ID starts"\n{script.line()}', "--array=0-1%1")
    job.wait_for_line("^task 1 starts$(?s:.*)^epoch 20$")  # the last task has the number of the whole array
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    lab.wait_for(lambda: not lab.admin(HEAD, "squeue", "-h", "-j", job.number), "the array has ended", 180)
    assert re.findall(r"task (\d) starts", job.text()) == ["0", "1", "1"], job.text()
    assert job.text().count("result 0") == 2 and job.results() == plain.results(EPOCHS)
    assert job.epochs().count(0) == 2, job.text()


def test_a_host_that_is_cut_off_writes_nothing_over_the_job_that_goes_on_without_it(lab, script):
    # With two backups, each host holds every task, so it could write a whole checkpoint.
    epochs, env = 150, {"TASKGRAPH_BACKUPS": "2", "TASKGRAPH_ETCD_LOST_AFTER_S": "5"}
    job = script.submit(script.line(arguments=(epochs, MS)), "--no-kill", env=env)
    job.wait_for_line("^epoch 20$")
    lab.cut("n3")
    lab.wait_for(lambda: list(script.place.glob("*/*/manifest")), "the survivors write a checkpoint")
    lab.wait_for(lambda: not ranks(lab, "n3", GRAPH), "the ranks that are cut off give up")
    job.wait_for_line("^result 5")
    assert_no_work_lost(job, expected=plain.results(epochs))
    assert {path.parent.name.rpartition(".")[2] for path in script.place.glob("*/*/manifest")} == {"1"}


# ---- the rescue itself ----

GIGABYTE = (EPOCHS, MS, 2**30 // 8 // plain.CELLS)


def end_launch_of_a_gigabyte(lab, script):
    job = script.submit(f"{script.line(arguments=GIGABYTE)}\nsleep 200", env={"TASKGRAPH_PROTECT_EVERY": "10"})
    job.wait_for_line("^epoch 22$", 400)
    kill(lab, "n1", pids(lab, "n1", r"^\S*prterun")[0])
    return job


@pytest.mark.timeout(900)
def test_a_gigabyte_is_rescued_and_the_next_run_waits_for_it(lab, script):
    first = end_launch_of_a_gigabyte(lab, script)
    alone = f"{sys.executable} {GRAPH} {EPOCHS} 0 {GIGABYTE[2]}"
    output = lab.run(HEAD, *alone.split(), env={"TASKGRAPH_CHECKPOINT": str(script.place)}, timeout_s=300)
    assert re.findall(r"^epoch (\d+)", output, re.MULTILINE)[0] == "20", first.text()
    assert set(re.findall(r"result.*", output)) == plain.results(EPOCHS, GIGABYTE[2])
    first.cancel()
    assert "job 'cells' did not finish" not in first.text()  # another command has finished it
    assert_nothing_left(lab, lab.names)
    shutil.rmtree(script.place)


def test_a_rescue_that_is_killed_halfway_leaves_the_last_checkpoint_in_force(lab, script):
    arguments = (EPOCHS, MS, GIGABYTE[2] // 4)
    env = {"TASKGRAPH_PROTECT_EVERY": "5", "TASKGRAPH_CHECKPOINT_EVERY": "20"}
    job = script.submit(f"{script.line(arguments=arguments)}\nsleep 200", env=env)
    job.wait_for_line("^epoch 27$")
    lab.wait_for(lambda: list(script.place.glob("*/20.*/manifest")), "there is a checkpoint")
    (late,) = pids(lab, "n3", r"sweeper/__main__.py sweep")
    kill(lab, "n1", pids(lab, "n1", r"^\S*prterun")[0])
    lab.wait_for(lambda: list(script.place.glob("*/rescue.*/plan")), "the rescue writes")
    kill(lab, "n3", late)
    for host in ("n1", "n2"):
        lab.run(host, "sh", "-c", 'kill -9 "$@" || true', "sh", *pids(lab, host, r"sweeper/__main__.py sweep"))
    job.cancel()
    assert len(list(script.place.glob("*/*/manifest"))) == 1, "the rescue was too quick for this test"
    second = script.submit(script.line(arguments=arguments))
    assert second.finish() == "COMPLETED" and second.epochs()[0] == 20, second.text()
    assert second.results() == plain.results(EPOCHS, arguments[2])
    assert_nothing_left(lab, lab.names)
    shutil.rmtree(script.place)


def test_a_job_whose_checkpoints_were_deleted_gets_none_back(lab, script):
    job = script.submit(script.line())
    job.wait_for_line("^epoch 20$")
    lab.run("n1", "kill", "-STOP", *ranks(lab, "n1", GRAPH))  # or the heartbeat would bring the directory back
    shutil.rmtree(script.place)
    lab.run(HEAD, "scancel", job.number)
    job.finish()
    assert not script.place.exists()
    assert_nothing_left(lab, lab.names)


# ---- other kinds of program, and other launchers ----


@pytest.mark.parametrize("kind", ["steps", "run", "pool"])
def test_each_kind_of_program_is_rescued(lab, script, kind):
    line = script.line(program=PROGRAMS / f"as_{kind}.py", arguments=(EPOCHS, 300))
    (script.directory / "unrelated.txt").touch()
    job = script.submit(line, env={"TASKGRAPH_MAX_LOST_S": "1"})
    job.wait_for_line("^epoch 25$")
    lab.run(HEAD, "scancel", job.number)
    job.finish()
    (script.directory / "unrelated.txt").write_text("only a program with subprocesses may have changed it")
    second = resume(lab, script, job, line, most_repeated=10)  # loops take a snapshot about once a second
    if kind == "steps":
        assert "may differ" not in second.text(), second.text()
        assert (script.directory / "epochs.txt").read_text().split() == list(map(str, range(EPOCHS)))


def test_the_trainer_is_rescued(lab, script, tmp_path):
    program = PROGRAMS / "as_trainer.py"
    alone = subprocess.run([sys.executable, program, str(EPOCHS), "0"], capture_output=True, text=True, timeout=200)
    line = script.line("srun --mpi=pmix --ntasks-per-node=1 -n 3", program)
    job = script.submit(line, env={"TASKGRAPH_MAX_LOST_S": "1"})  # a busy machine would space the snapshots out
    job.wait_for_line("^epoch 25$")
    kill(lab, "n2", ranks(lab, "n2", program)[0])
    job.finish()
    resume(lab, script, job, line, expected=frozenset(re.findall("result.*", alone.stdout)), most_repeated=10)


def test_with_one_variable_the_unchanged_command_survives_a_host_whose_connections_close(lab, script):
    prterun = Path(sys.executable).with_name("taskgraph-prterun")
    job = script.submit(script.line(), "--no-kill", env={"OMPI_PRTERUN": str(prterun)})
    job.wait_for_line("^epoch 20$")
    lab.power_off("n2", silently=False)
    lab.wait_for(lambda: list(script.place.glob("*/*/manifest")), "there is a checkpoint")
    assert max(job.epochs()) < EPOCHS - 1, job.text()  # it is written because of the loss, and is not the final one
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 0), job.text()
    assert "launching it again" in job.text() and "its daemon there" not in job.text()
    assert_no_work_lost(job)
    assert_nothing_left(lab, ["n1", "n3"])


@SHARED_TMP
def test_a_healthy_job_says_nothing_of_all_this_and_its_step_ends_with_it(lab, script):
    job = script.submit(f"{script.line(arguments=(EPOCHS, 20))}\necho goes on\nsleep 100")
    job.wait_for_line("^goes on$")
    lab.wait_for(lambda: "sweeper" not in lab.admin(HEAD, "squeue", "-h", "-s", "-o", "%j"), "the step has ended", 20)
    job.cancel()
    assert job.results() == plain.results(EPOCHS) and MISSING not in job.text() and "Slurm step" not in job.text()
    assert_nothing_left(lab, lab.names)


# ---- scripts of several runs ----

SWEEP = PROGRAMS / "one_of_a_sweep.py"


def sweep(script, rates, epochs, *sbatch):
    line = script.line("mpirun --bind-to none --map-by node -n 3", SWEEP, [epochs])
    loop = f"for rate in {' '.join(map(str, rates))}; do {line} $rate; done"
    text = f'[ -z "$SLURM_RESTART_COUNT" ] || srun true\n{loop}'
    return script.submit(text, *sbatch, env={"TASKGRAPH_RESUME": "idempotent"})


def assert_swept(script, rates, epochs, *jobs):
    text = "".join(job.text() for job in jobs)
    results = {int(path.suffix[1:]): float(path.read_text()) for path in script.directory.glob("result.*")}
    assert results == {rate: epochs * rate for rate in rates}, text
    assert sum(len(job.epochs()) for job in jobs) <= epochs * len(rates) + 3 * len(jobs), text


@pytest.mark.timeout(900)
def test_a_shell_loop_of_nine_runs_finishes_across_time_limits(script):
    rates, jobs = range(1, 10), []
    # Slurm refuses new steps at the limit, up to 30 s before it ends the job. The script may therefore fail by itself.
    while not jobs or jobs[-1].finish(300) in ("TIMEOUT", "FAILED"):
        assert len(jobs) < 8, jobs[-1].text()
        jobs.append(sweep(script, rates, 70, "--time=2"))
    assert len(jobs) > 1 and jobs[-1].finish() == "COMPLETED", jobs[-1].text()
    assert_swept(script, rates, 70, *jobs)


@pytest.mark.parametrize("moment", ["^epoch 10$", "^writing 1$(?s:.*)^epoch 10$", "^writing 100$"])
def test_two_runs_with_one_name_are_right_after_a_lost_host_in_either_or_in_the_output(lab, script, moment):
    (script.directory / "slow.100").touch()
    job = sweep(script, [1, 100], 20)
    job.wait_for_line(moment)
    lab.power_off("n2", silently=False)
    lab.wait_for(lambda: lab.state(job.number) not in ("RUNNING", "COMPLETING"), "the job has left its hosts", 120)
    (script.directory / "slow.100").unlink()
    lab.reboot("n2")
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 1), job.text()
    assert_swept(script, [1, 100], 20, job)
