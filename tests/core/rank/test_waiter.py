"""Under plain ``mpirun`` a job survives the death of a rank, and every other end is what it is without a waiter."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path

import pytest

from taskgraph.config import Config
from taskgraph.core.system.network import Device
from taskgraph.core.system.processes import read_stat
from taskgraph.core.system.survival import Survival
from taskgraph.core.system.waiter import obstacles
from taskgraph.errors import UsageError
from taskgraph.testing import mpirun as launch

PROGRAM = Path(__file__).parents[2] / "programs" / "waited.py"
SUM = "sum 1024\n"
WARNING = "this job ends when one of its ranks dies"
TCP = ["--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo"]


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("death", "flags"),
    [
        ("die()", []),
        ("die()", TCP),
        ("die()", ["--mca", "mpi_ft_enable", "1"]),
        ("os._exit(3)", []),
        ("import subprocess; subprocess.Popen(['sleep', '100']); die()", []),
    ],
    ids=["killed", "over TCP", "ULFM only in the ranks", "exits", "with a child"],
)
def test_a_death_is_survived_and_the_next_job_runs_on_the_ranks_that_are_left(mpirun, death, flags):
    done = mpirun.run(PROGRAM, ranks=3, args=["epoch", death, "jobs", 2], flags=flags)
    assert (done.status, done.stdout) == (0, 2 * SUM), done
    assert "rank 1 on host" in done.stderr and WARNING not in done.stderr and "may end" not in done.stderr, done


LOOP = """
import taskgraph as tg
from mpi4py import MPI

def count(comm):
    total = 0
    for step in comm.steps(20):
        total += comm.allreduce(step, MPI.SUM)
    return total

def main():
    if total := tg.run(count, tasks=3):
        print(total)
"""


@pytest.mark.soak
def test_tg_run_survives_a_death_wherever_the_project_calls_it(mpirun, tmp_path):
    (tmp_path / "project.py").write_text(LOOP)
    entry_point = f"import sys; sys.path.append({str(tmp_path)!r}); __import__('project').main()"
    done = mpirun.run(entry_point, ranks=3, env={"TASKGRAPH_FAULTS": "kill rank=0 step=10"})
    assert (done.status, done.stdout) == (0, "570\n") and "fault injected" in done.stderr, done
    assert WARNING not in done.stderr


ON_A_FAST_NETWORK = """
import os, pathlib, sys
glob = pathlib.Path.glob
pathlib.Path.glob = lambda path, pattern: [path / "cxi0"] if pattern.startswith("cxi") else glob(path, pattern)
sys.path.append(sys.argv[1])
project = __import__("project")
assert "OMPI_MCA_mpi_ft_enable" not in os.environ
project.main()
"""


@pytest.mark.soak
@pytest.mark.parametrize("starts_mpi", [False, True])
def test_on_a_fast_network_only_the_job_turns_ulfm_on_and_warns_if_it_is_too_late(mpirun, tmp_path, starts_mpi):
    without_mpi = LOOP.replace("from mpi4py import MPI", "").replace(", MPI.SUM", "")
    (tmp_path / "project.py").write_text(LOOP if starts_mpi else without_mpi)
    env = {} if starts_mpi else {"TASKGRAPH_FAULTS": "kill rank=0 step=10"}
    done = mpirun.run(ON_A_FAST_NETWORK, ranks=2, args=[tmp_path], env=env)
    assert (done.status, done.stdout) == (0, "570\n"), done
    assert ("because MPI was started before the job" if starts_mpi else "1 failure survived") in done.stderr, done


@pytest.mark.soak
def test_a_program_with_steps_ends_on_a_death_also_if_its_source_does_not_show_them(mpirun):
    program = (
        "import taskgraph as tg\nfrom mpi4py import MPI\nfor _ in getattr(tg, 'steps')(20): MPI.COMM_WORLD.Barrier()"
    )
    done = mpirun.run(program, ranks=2, env={"TASKGRAPH_FAULTS": "kill rank=1 step=10"})
    assert done.status and "to survive that, start it with: taskgraph run" in done.stderr, done


@pytest.mark.soak
def test_a_task_may_start_a_program_that_uses_mpi(mpirun):
    solver = [sys.executable, "-c", "from mpi4py import MPI; print('ranks', MPI.COMM_WORLD.size)"]
    no_segment = {"OMPI_MCA_btl": "self"}  # without a launcher, Open MPI leaves its shared memory in /dev/shm
    code = f"import subprocess; subprocess.run({solver}, check=True, env=os.environ | {no_segment})"
    done = mpirun.run(PROGRAM, ranks=2, args=["epoch", code])
    assert (done.status, sorted(done.stdout.splitlines(True))) == (0, ["ranks 1\n", SUM]), done


@pytest.mark.soak
@pytest.mark.parametrize("faults", ["kill rank=0 epoch=3", "kill rank=0 epoch=3; kill rank=2 epoch=6"])
def test_the_first_rank_and_all_but_one_may_die(mpirun, faults):
    done = mpirun.run(PROGRAM, ranks=3, env={"TASKGRAPH_FAULTS": faults})
    assert (done.status, done.stdout) == (0, SUM), done


def finish_after_the_next_job(mpirun, job):
    """Ranks that mpirun kills while they start leave notes in /dev/shm, and it is the next job that removes them."""
    assert job.wait(30)
    assert mpirun.run(PROGRAM, ranks=2).stdout == SUM
    return job.finish()


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("failure", "status"), [("die()", 137), ("sys.exit(3)", 3)])
def test_a_failure_before_the_job_is_that_of_mpirun(mpirun, failure, status):
    on_request = f"signal.signal(signal.SIGUSR2, lambda *_: {failure}); hang()"
    job = mpirun.start(PROGRAM, ranks=3, args=["before", on_request])
    job.wait_for_line("hangs")
    deadline = time.monotonic() + 30
    while sum("/starting." in name for name in job.shared()) < 2:
        assert not job.wait(0.05) and time.monotonic() < deadline, job.stderr
    os.kill(job.ranks()[1], signal.SIGUSR2)
    done = finish_after_the_next_job(mpirun, job)
    assert done.status == status, done


@pytest.mark.soak
@pytest.mark.parametrize(
    ("args", "faults", "status"),
    [
        (["after", "die()"], "", 137),
        (["after", "die()"], "kill rank=2 epoch=3", 137),
        (["after", "sys.exit(3)"], "kill rank=2 epoch=3", 3),
        (["epoch", "1 / 0"], "kill rank=2 epoch=3", 1),
    ],
)
def test_a_failure_after_the_job_or_of_the_program_is_that_of_mpirun(mpirun, args, faults, status):
    done = mpirun.run(PROGRAM, ranks=3, args=args, env={"TASKGRAPH_FAULTS": faults})
    assert done.status == status, done


@pytest.mark.soak
def test_the_status_of_a_job_is_held_back_until_the_other_ranks_have_ended(mpirun):
    late = "time.sleep(1.5); print('late', flush=True)"
    done = mpirun.run(
        PROGRAM, ranks=3, args=["status", 3, "after", late], env={"TASKGRAPH_FAULTS": "kill rank=2 epoch=3"}
    )
    assert (done.status, done.stdout) == (3, SUM + "late\n"), done


@pytest.mark.soak
@pytest.mark.parametrize("after", ["", "sys.exit(0)"], ids=["all exit with it", "one ignores it"])
@pytest.mark.parametrize("faults", ["", "kill rank=2 epoch=3"], ids=["no loss", "after a loss"])
def test_mpirun_returns_the_status_of_a_job_without_killing_a_waiter_that_connects(mpirun, faults, after):
    for _ in range(3):  # the ranks race to their exits
        done = mpirun.run(PROGRAM, ranks=4, args=["status", 3, "after", after], env={"TASKGRAPH_FAULTS": faults})
        assert (done.status, done.stdout) == (3, SUM) and "PMIX ERROR" not in done.stderr, done


MAIN_WITHOUT_WAITER = """
import os, signal, sys, time
if os.environ["OMPI_COMM_WORLD_RANK"] == "0":
    signal.alarm(100)
import taskgraph as tg
from mpi4py import MPI

class Stops(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: ctx.shutdown(3))

job = tg.Job("stops", 2)
job.set_task_builder(lambda task_id: Stops())
status = job.start()
MPI.Finalize()
if job.is_main:
    time.sleep(3)  # stands for storing large results
    print("stored")
sys.exit(status)
"""


@pytest.mark.soak
def test_a_main_rank_without_a_waiter_stores_its_results_after_the_others_have_exited(mpirun):
    done = mpirun.run(MAIN_WITHOUT_WAITER, ranks=2)
    assert (done.status, done.stdout) == (3, "stored\n") and WARNING in done.stderr, done


@pytest.mark.soak
def test_a_rank_that_hangs_after_the_job_does_not_keep_its_status_from_mpirun(mpirun):
    args = ["status", 3, "after", "signal.pause()"]
    done = mpirun.run(PROGRAM, ranks=4, args=args, env={"TASKGRAPH_FAULTS": "kill rank=2 epoch=3"})
    assert done.status == 3, done


@pytest.mark.soak
def test_a_death_that_takes_the_only_snapshots_is_a_failure(mpirun):
    done = mpirun.run(
        PROGRAM, ranks=3, env={"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill-host rank=1 epoch=3"}
    )
    assert done.status == 1 and not done.stdout and "task 1" in done.stderr, done


def test_the_death_of_all_ranks_is_a_failure(mpirun):
    job = mpirun.start(PROGRAM, ranks=3, args=["epoch", "hang()"])
    job.wait_for_line("hangs")
    for pid in job.ranks().values():
        os.kill(pid, signal.SIGKILL)
    done = job.finish()
    assert done.status == 1 and "the job is lost: all its ranks have died" in done.stderr, done


@pytest.mark.soak
@pytest.mark.parametrize("moment", ["before", "epoch"])
@pytest.mark.parametrize("victim", ["waiter", "launcher", "interrupt"])
def test_no_rank_outlives_its_waiter_or_its_launcher(mpirun, moment, victim):
    job = mpirun.start(PROGRAM, ranks=3, args=[moment, "hang()"])
    job.wait_for_line("hangs")
    if victim == "waiter":
        os.kill(read_stat(job.ranks()[1]).parent, signal.SIGKILL)
    else:
        job.kill(signal.SIGKILL if victim == "launcher" else signal.SIGINT)
    assert job.wait(30)
    if (victim, moment) == ("launcher", "before"):  # nobody is there to remove the files of the launcher
        assert not [left for left in job.settle(3) if left.startswith("process")]
        job.end()
    elif moment == "before":
        assert finish_after_the_next_job(mpirun, job).status
    else:
        assert job.finish().status


COUNTS_SIGNALS = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2, signal.SIGRTMIN])
print("ready", flush=True)
print("from", signal.sigwaitinfo([signal.SIGUSR2]).si_pid, flush=True)
signal.sigwaitinfo([signal.SIGRTMIN])
print("pending", len(signal.sigpending()), flush=True)
"""


@pytest.mark.soak
def test_a_signal_to_the_launcher_or_to_the_waiter_reaches_the_rank_once(mpirun):
    ignore = "signal.signal(signal.SIGUSR2, signal.SIG_IGN); print('deaf', flush=True)"
    job = mpirun.start(PROGRAM, ranks=2, args=["before", COUNTS_SIGNALS, "first", ignore])
    job.wait_for_line("ready")
    job.wait_for_line("deaf")
    waiter = read_stat(job.ranks()[1]).parent
    assert "waiter" in Path(f"/proc/{waiter}/cmdline").read_text()
    job.kill(signal.SIGUSR2)
    job.wait_for_line(f"from {job.pid}")
    os.kill(waiter, signal.SIGRTMIN)
    done = job.finish()
    assert done.status == 0 and "pending 0" in done.stdout, done


@pytest.mark.soak
def test_the_rank_has_the_input_the_output_and_the_random_numbers_of_its_process(tmp_path):
    early = "import random; random.seed(1); print('early', end=' ')"
    args = ["import", early, "before", "print(random.random())", "first", "print(input())"]
    command = launch.command(2, [str(PROGRAM), *args])
    environ = launch.environment(os.environ, tmp_path)
    done = subprocess.run(command, env=environ, input="typed\n", capture_output=True, text=True, timeout=60)
    assert sorted(done.stdout.splitlines()) == ["early 0.13436424411240122", SUM.strip(), "typed"], done
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.soak
@pytest.mark.parametrize(("library", "use"), [("numpy", "np.ones((300, 300)) @ np.ones((300, 300))"), ("pyarrow", "")])
def test_the_idle_threads_of_libraries_are_no_obstacle(mpirun, library, use):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    args = ["import", f"import {library}; {use}", "epoch", "die()"]
    done = mpirun.run(PROGRAM, ranks=2, args=args, env={"OMP_NUM_THREADS": "2"})
    assert (done.status, done.stdout) == (0, SUM), done


NATIVE_THREAD = "import ctypes as c; l = c.CDLL(None); l.pthread_create(c.byref(c.c_ulong()), None, l.pause, None)"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (NATIVE_THREAD, "a thread was started"),
        ("import threading; threading.Thread(target=time.sleep, args=[60], daemon=True).start()", "a thread was"),
        ("signal.alarm(100)", "a timer was set"),
        ("import subprocess; child = subprocess.Popen(['true'])", "a process was started"),
        ("import fcntl; fcntl.lockf(file := open(np.__file__), fcntl.LOCK_SH)", "a file was locked"),
        (
            "os.fork() and os._exit(os.waitstatus_to_exitcode(os.wait()[1]))",
            "mpirun starts Python through another program",
        ),
        ("from mpi4py import MPI", "MPI was started"),
    ],
    ids=["native thread", "thread", "timer", "process", "lock", "wrapper", "MPI"],
)
def test_if_one_rank_cannot_fork_the_job_runs_and_says_why_it_is_mortal(mpirun, code, reason):
    done = mpirun.run(PROGRAM, ranks=2, args=["import", code])
    assert (done.status, done.stdout) == (0, SUM), done
    assert done.stderr.count(f"{WARNING}, because {reason}") == 1, done


@pytest.mark.soak
def test_the_option_turns_it_off(mpirun):
    done = mpirun.run(PROGRAM, ranks=2, args=["epoch", "die()"], env={"TASKGRAPH_WAITER": "0"})
    assert done.status == 137 and f"{WARNING}, because TASKGRAPH_WAITER is off" in done.stderr, done


def test_the_option_is_refused_as_an_argument():
    with pytest.raises(UsageError, match="set TASKGRAPH_WAITER"):
        Config.from_env({}, name="late", num_tasks=1, waiter=0)


ONE_HOST = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}


@pytest.mark.parametrize(
    ("source", "environ", "reason"),
    [
        ("tg.Job", {}, None),
        ("tg.Job, tg.steps", {}, None),
        ("tg.run", {}, None),
        ("", {}, None),
        ("tg.steps", {}, "appears to use only tg.steps"),
        ("tg.Job", {"OMPI_MCA_mpi_ft_enable": "0"}, "mpi_ft_enable is off"),
        ("tg.Job", {"OMPI_NUM_APP_CTX": "2"}, "several programs"),
        ("tg.Job", {"OMPI_MCA_pml": "ucx"}, "ULFM does not work with pml ucx"),
        ("tg.Job", {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, "TCP instead of Omni-Path"),
    ],
)
def test_a_program_gets_waiters_unless_ulfm_would_harm_it(tmp_path, monkeypatch, source, environ, reason):
    monkeypatch.setattr("taskgraph.core.system.network.fast_devices", lambda: [Device("hfi1_0", "Omni-Path")])
    monkeypatch.delitem(
        sys.modules, "mpi4py.MPI", raising=False
    )  # an earlier test of this process may have started MPI
    (driver := tmp_path / "driver.py").write_text(f"import taskgraph as tg\n{source}\n")
    found = obstacles.survival_of(ONE_HOST | environ, ["python", str(driver)])
    assert found is Survival.ULFM if reason is None else reason in found.reason


@pytest.mark.parametrize(
    ("source", "devices", "is_early"),
    [("", 0, True), ("", 1, False), ("tg.run", 1, True), ("tg.Job", 1, True), ("tg.Job, tg.steps", 1, False)],
)
def test_ulfm_waits_for_the_job_if_it_could_cost_steps_their_network(tmp_path, monkeypatch, source, devices, is_early):
    monkeypatch.setattr(obstacles, "fast_devices", lambda: [Device("hfi1_0", "Omni-Path")] * devices)
    (driver := tmp_path / "driver.py").write_text(f"import taskgraph as tg\n{source}\n")
    assert obstacles.may_start_with_ulfm(["python", str(driver)]) == is_early
