"""What taskgraph asks of a site, and how it copes with what a site refuses."""

import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from batch import ROOT, kill, pids, ranks
from lab import HEAD, USER, slurm_version
from test_own_script import (
    EPOCHS,
    GRAPH,
    LAUNCHERS,
    MISSING,
    MS,
    Script,
    assert_no_work_lost,
    restarts,
    resume,
)

import taskgraph as tg
from tests.helpers import study, tutorial_study
from tests.programs.batch import plain

PRTERUN = {"OMPI_PRTERUN": str(Path(sys.executable).with_name("taskgraph-prterun"))}
OUTLIVES_HOST = pytest.mark.site(has_private_tmp=False)
"""With a private /tmp, Slurm 22.05 starts no further step once it has marked a host of the job as down."""


@pytest.fixture
def script(lab, submit):
    return Script(lab, submit)


def requests_of_user(lab):
    counted = re.search(rf"{USER} .*count:(\d+)", lab.admin(HEAD, "sdiag"))
    return int(counted[1]) if counted else 0


def test_a_healthy_launch_makes_at_most_11_requests(lab, script):
    job = script.submit(script.line(arguments=(EPOCHS, 100)) + "\nsleep 2", "--hold")
    before = requests_of_user(lab)
    lab.admin(HEAD, "scontrol", "release", job.number)
    assert (job.finish(), job.results()) == ("COMPLETED", plain.results(EPOCHS)), job.text()
    assert requests_of_user(lab) - before <= 11, lab.admin(HEAD, "sdiag")


def test_only_the_first_two_hosts_ask_slurm_when_it_ends_the_job(lab, script):
    spy = script.directory / "scontrol"
    spy.write_text(f'#!/bin/sh\nhostname >> {spy}.callers\nexec /usr/bin/scontrol "$@"\n')
    spy.chmod(0o755)
    job = script.submit(f"PATH={script.directory}:$PATH\n{script.line()}")
    job.wait_for_line("^epoch 20$")
    lab.run(HEAD, "scancel", job.number)
    job.finish()
    assert set(spy.with_suffix(".callers").read_text().split()) == {"n1", "n2"}
    assert tg.load_checkpoint(script.place).epoch >= 19, job.text()


@contextmanager
def requests_of_100_hosts(lab, job):
    """Use up the user's rate limit. The controller needs more than a minute to answer them all."""
    ask = f"for host in $(seq 100); do scontrol show job {job.number} & done; sleep 200"
    command = lab.command(HEAD, ["timeout", "200", "sh", "-c", ask])
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
        try:
            yield
        finally:
            lab.run(HEAD, "kill", *pids(lab, HEAD, "^timeout 200"))  # it passes the signal on to its process group


EVENTS = {
    "scancel": lambda lab, job: lab.admin(HEAD, "scancel", job.number),
    "time limit": lambda lab, job: None,
    "requeue": lambda lab, job: lab.admin(HEAD, "scontrol", "requeuehold", job.number),
    "dead process": lambda lab, job: kill(lab, "n2", (pids(lab, "n2", r"^\S*prted") or ranks(lab, "n2", GRAPH))[0]),
    "crashed host": lambda lab, job: lab.power_off("n2", silently=False),
    "silent host": lambda lab, job: lab.power_off("n2", silently=True),
    "first host": lambda lab, job: lab.power_off("n1", silently=True),
}


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("event", EVENTS)
def test_no_work_is_lost_while_100_other_hosts_are_asking_the_controller(lab, script, launcher, event):
    if slurm_version() < (23, 2):
        pytest.skip("this Slurm has no rate limit: see 'make slurm-test'")
    epochs, (minutes, crowded_from) = 600, (1, 150) if event == "time limit" else (10, 10)
    job = script.submit(script.line(launcher, arguments=(epochs, MS)), f"--time={minutes}")
    job.wait_for_line(f"^epoch {crowded_from}$")
    with requests_of_100_hosts(lab, job):
        job.wait_for_line(f"^epoch {crowded_from + 10}$")
        EVENTS[event](lab, job)
        lab.wait_for(lambda: lab.state(job.number) not in ("RUNNING", "COMPLETING"), "the job has left its hosts", 180)
    job.cancel()
    lab.restore()
    second = script.submit(script.line(launcher, arguments=(epochs, 0)))
    assert second.finish() == "COMPLETED", second.text()
    assert_no_work_lost(job, second, expected=plain.results(epochs))


@pytest.mark.parametrize("launcher", ["mpirun", "taskgraph run"])
def test_the_sweepers_can_be_turned_off(lab, script, launcher):
    job = script.submit(script.line(launcher), env={"TASKGRAPH_SWEEPERS": "0"})
    job.wait_for_line("^epoch 20$")
    assert "sweeper" not in lab.admin(HEAD, "squeue", "-h", "-s", "-o", "%j")
    assert (job.finish(), job.results()) == ("COMPLETED", plain.results(EPOCHS)), job.text()


@pytest.mark.site(hidepid=1)
def test_under_srun_a_job_is_rescued_although_the_processes_of_others_cannot_be_read(lab, script):
    job = script.submit(script.line("srun"))
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", GRAPH.name)[0])
    job.finish()
    resume(lab, script, job, script.line("srun"))


def test_a_job_is_requeued_although_its_error_file_has_placeholders_and_the_script_redirects_it(lab, script):
    job = script.submit(f"exec 2> own.log\n{script.line()}", "--error=errors.%N.%5j")
    job.wait_for_line("^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 1), job.text()
    assert MISSING in (script.directory / f"errors.n1.{job.number:05}").read_text()
    assert_no_work_lost(job)


def test_mpirun_on_one_host_writes_a_checkpoint_in_the_grace_time_of_a_preemption(lab, script):
    job = script.submit(script.line("mpirun --bind-to none -n 2", arguments=(1000, 200)), "--nodes=1")
    job.wait_for_line("^epoch 10$")
    script.submit("true", "--partition=urgent", "--exclusive")
    lab.wait_for(lambda: list(script.place.glob("*/*/manifest")), "there is a checkpoint")
    assert (lab.state(job.number), restarts(lab, job)) == ("RUNNING", 0), job.text()


@pytest.mark.parametrize("silently", [False, True])
@OUTLIVES_HOST
def test_a_supervised_launch_survives_a_host_that_is_lost_before_its_job_and_so_does_the_next(lab, script, silently):
    loads = "import os, time\nprint('loading', flush=True)\nwhile not os.path.exists('loaded'): time.sleep(0.1)\n"
    driver = script.directory / "driver.py"
    driver.write_text(f"import sys; sys.path.append({str(GRAPH.parent)!r})\n{loads}{GRAPH.read_text()}")
    line = script.line(program=driver, arguments=(EPOCHS, 0))
    job = script.submit(f"{line} && {line}", "--no-kill", env=PRTERUN)
    job.wait_for_line("(loading(?s:.*)){6}")
    lab.power_off("n2", silently=silently)
    (script.directory / "loaded").touch()
    assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 0), job.text()
    assert job.results() == plain.results(EPOCHS) and job.text().count("result 0") == 2, job.text()


def study_that_loses_a_host(lab, script, *sbatch):
    """Submit the example with its own batch script, and let a host fall silent during its first job."""
    line = "        u = self.stock\n"
    slowly = "        if Path('slow').exists(): __import__('time').sleep(0.1); print('advancing', flush=True)\n"
    (script.directory / "study.py").write_text((ROOT / "examples/study.py").read_text().replace(line, slowly + line))
    (script.directory / "slow").touch()
    arguments = " ".join(map(str, study.ARGUMENTS))
    job = script.submit(f"exec bash {ROOT}/examples/study.sh {arguments}", "--ntasks-per-node=1", *sbatch)
    job.wait_for_line("(advancing\n){30}")
    lab.power_off("n2", silently=True)
    return job


@OUTLIVES_HOST
def test_the_recommended_script_finishes_a_study_whose_first_job_has_survived_a_silent_host(lab, script):
    job = study_that_loses_a_host(lab, script, "--no-kill")
    (script.directory / "slow").unlink()
    assert (job.finish(240), restarts(lab, job)) == ("COMPLETED", 0), job.text()
    assert "1 failure survived" in job.text(), job.text()
    study.assert_results_are_right(script.directory / "results")


def test_without_no_kill_the_recommended_script_finishes_that_study_after_a_requeue(lab, script):
    job = study_that_loses_a_host(lab, script)
    lab.wait_for(lambda: lab.state(job.number) not in ("RUNNING", "COMPLETING"), "the job has left its hosts", 120)
    (script.directory / "slow").unlink()  # only now, or the survivors might finish before Slurm notices the loss
    lab.reboot("n2")
    assert (job.finish(240), restarts(lab, job)) == ("COMPLETED", 1), job.text()
    assert re.search(r"checkpoint [1-9].* job 'spin-up'", job.text()), job.text()
    study.assert_results_are_right(script.directory / "results")


@pytest.mark.timeout(900)
def test_the_tutorials_study_keeps_its_finished_jobs_through_a_time_limit_a_lost_first_host_and_scancel(lab, script):
    (script.directory / "study.py").write_text(tutorial_study.STUDY)
    (script.directory / "study.sh").write_text(tutorial_study.BATCH_SCRIPT)
    names = ["spin-up", "harvest-0.2", "harvest-0.5", "harvest-0.8"]
    slow = [script.directory / f"slow {name}" for name in names[1:]]
    for file in slow:
        file.touch()
    directives = re.findall(r"--\S+", " ".join(re.findall("#SBATCH.*", tutorial_study.BATCH_SCRIPT)))

    def submit():
        return script.submit("exec bash study.sh", *directives, env={"TASKGRAPH_CHECKPOINT_EVERY": "auto"})

    first = submit()
    first.wait_for_line("^harvest-0.2 110$")
    lab.admin(HEAD, "scontrol", "update", f"jobid={first.number}", "timelimit=2")  # Slurm's warning is due at once
    first.wait_for_line("requeuing Slurm job")
    lab.admin(HEAD, "scontrol", "update", f"jobid={first.number}", "timelimit=60")
    slow[0].unlink()

    first.wait_for_line("^harvest-0.5 110$")
    lab.power_off("n1", silently=False)
    lab.wait_for(lambda: lab.state(first.number) not in ("RUNNING", "COMPLETING"), "the job has left its hosts", 180)
    assert restarts(lab, first) == 2, first.text()
    slow[1].unlink()
    lab.reboot("n1")

    first.wait_for_line("^harvest-0.8 110$")
    lab.run(HEAD, "scancel", first.number)
    assert first.finish() == "CANCELLED", first.text()
    slow[2].unlink()
    second = submit()
    assert second.finish() == "COMPLETED", second.text()
    tutorial_study.assert_results_are_those_of_numpy(script.directory / "results")
    assert re.findall(r"(?m)^(\S+) 0$", first.text() + second.text()) == names

    third = submit()
    assert (third.finish(), re.findall(r"(?m)^(\S+) 0$", third.text())) == ("COMPLETED", names), third.text()
