"""``taskgraph run`` replaces lost ranks, takes in new slots, and ends ranks that hang. Real MPI, etcd and kills."""

import os
import re
import signal
import time
from functools import lru_cache
from pathlib import Path

import psutil
import pytest

from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.testing import spmd
from tests.cli.test_watching import top_when
from tests.core.watch.test_few_messages import messages
from tests.helpers.supervised import LIMIT_S, RING, results, supervised

PROGRAM = RING.with_name("strength.py")
REPLACES = "starting 2 new ranks"


@lru_cache
def undisturbed(steps):
    return results(spmd.run(PROGRAM, ranks=2, args=["steps", 0, steps, 0]).stdout)


def driver(tmp_path, before="", steps=1_000_000):
    """Write a loop that goes on until the file `enough` exists, and that prints the steps and processes of task 0."""
    path = tmp_path / "driver.py"
    path.write_text(
        f"import os, sys, time, taskgraph as tg\n{before}\n"
        "def main(comm):\n"
        "    total = 0\n"
        f"    for step in comm.steps({steps}):\n"
        "        time.sleep(0.02)\n"
        "        total += comm.allreduce(step)\n"
        "        processes = len(set(comm.allgather(os.getpid())))\n"
        "        if comm.rank == 0: print('step', step, 'on', processes, flush=True)\n"
        "        if os.getenv('TASKGRAPH_SUPERVISED', '0')[0] != '0': print('relaunched', file=sys.stderr)\n"
        f"        if comm.bcast(os.path.exists({str(tmp_path / 'enough')!r})): break\n"
        "    print('right:', total == step * (step + 1), flush=True)\n"
        "tg.run(main, tasks=2, name='main')\n"
    )
    return path


def kill_and_wait(job, pattern):
    job.wait_for_line("^step 30 on 2")
    os.kill(job.ranks()[1], signal.SIGKILL)
    return job.wait_for_line(pattern, LIMIT_S)


def end_after_relaunch(job, tmp_path):
    """End the loop of `driver`. A file from before its tasks are back would count as the work of an undone step."""
    job.wait_for_line("^relaunched", LIMIT_S)
    last = max(map(int, re.findall(r"^step (\d+)", job.stdout, re.MULTILINE)))
    job.wait_for_line(f"^step {last + 2} on 2", LIMIT_S)
    (tmp_path / "enough").touch()


def test_a_lost_rank_is_replaced_while_the_job_computes_and_no_step_is_lost_by_that(tmp_path):
    with supervised([], ranks=2, program=driver(tmp_path)) as job:
        kill_and_wait(job, REPLACES)
        alone_at_launch = job.stdout.count("on 1")
        end_after_relaunch(job, tmp_path)
        done = job.finish(LIMIT_S)
    assert done.status == 0 and done.stdout.count("right: True") == 2, done
    last_alone, first_together = re.search(r"step (\d+) on 1\nstep (\d+) on 2", done.stdout).groups()
    assert int(first_together) == int(last_alone) + 1
    assert done.stdout.count("on 1") > alone_at_launch + 2
    assert "steps take up to 2 times as long" in done.stderr and "1 failure survived (rank 1 lost)" in done.stderr
    assert len(messages(done.stderr)) == 3, done.stderr


@pytest.mark.soak
def test_a_job_that_ends_while_new_ranks_wait_for_each_other_removes_their_notes(tmp_path):
    before = (
        "if os.environ['TASKGRAPH_SUPERVISED'][0] != '0':\n"
        "    time.sleep(600 * int(os.environ['OMPI_COMM_WORLD_RANK']))\n"
        "    print('starts', os.getpid(), flush=True)"
    )
    with supervised([], ranks=2, program=driver(tmp_path, before)) as job:
        kill_and_wait(job, "^starts ")
        note = "taskgraph-*/starting." + re.search(r"starts (\d+)", job.stdout)[1]
        deadline = time.monotonic() + LIMIT_S
        while not any(Path("/dev/shm").glob(note)):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        (tmp_path / "enough").touch()
        assert job.finish(LIMIT_S).status == 0
    assert not any(Path("/dev/shm").glob(note))


@pytest.mark.soak
def test_a_graph_spreads_out_when_its_hostfile_gets_more_slots_and_snapshots_reach_new_hosts(tmp_path):
    hostfile = tmp_path / "hosts"
    hostfile.write_text("localhost slots=1\n")
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_CHECKPOINT": str(tmp_path / "kept")}
    options = ["--hostfile", str(hostfile)]
    with supervised([3, 1_000_000, 20], ranks=None, options=options, env=env) as job:
        job.wait_for_line("epoch 20$")
        hostfile.write_text("localhost slots=4\n")
        epoch = top_when(tmp_path / "kept", lambda seen: len(seen["ranks"]) == 3)["step"]
        job.wait_for_line(f"^epoch {epoch + 2}$")
        job.kill(signal.SIGUSR1)
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY and "starting 3 new ranks" in done.stderr, done
    epochs = [int(one) for one in re.findall(r"^epoch (\d+)$", done.stdout, re.MULTILINE)]
    assert epochs == list(range(len(epochs)))
    arguments = [3, len(epochs) + 5, 0]
    resumed = spmd.run(RING, ranks=1, args=arguments, env=env)
    assert "from checkpoint" in resumed.stderr
    assert results(resumed.stdout) == results(spmd.run(RING, ranks=1, args=arguments).stdout)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("fate", "said"),
    [
        ("raise SystemExit(3)", "exited with status 3"),
        ("os.environ['OMPI_COMM_WORLD_RANK'] == '1' and os.kill(os.getpid(), 9)", "lost a process while starting"),
    ],
)
def test_a_launch_that_fails_leaves_the_job_running_and_is_tried_again(tmp_path, fate, said):
    broken = tmp_path / "broken"
    program = driver(tmp_path, f"if os.path.exists({str(broken)!r}): {fate}")
    with supervised([], ranks=2, program=program) as job:
        job.wait_for_line("^step 1 on 2")
        broken.touch()
        kill_and_wait(job, f"the new ranks {said}; the job continues unchanged")
        broken.unlink()
        end_after_relaunch(job, tmp_path)
        done = job.finish(LIMIT_S)
    assert done.status == 0 and done.stdout.count("right: True") == 2, done


@pytest.mark.soak
def test_a_rank_that_outlives_a_failed_launch_does_not_decide_how_the_next_one_ends(tmp_path):
    """Without its launcher, MPI may start it as a job of one rank. Without the variables of PMIx it always does."""
    broken, late = tmp_path / "broken", tmp_path / "late"
    before = (
        f"if os.path.exists({str(broken)!r}):\n"
        "    if os.environ['OMPI_COMM_WORLD_RANK'] == '0' or os.fork(): raise SystemExit(3)\n"
        "    os.setsid()\n"
        "    for output in (1, 2): os.dup2(os.open(os.devnull, os.O_WRONLY), output)\n"
        f"    open({str(late)!r}, 'w').write(str(os.getpid()))\n"
        f"    while os.path.exists({str(late)!r}): time.sleep(0.05)\n"
        "    for name in [one for one in os.environ if one.startswith('PMIX_')]: del os.environ[name]"
    )
    with supervised([], ranks=2, program=driver(tmp_path, before)) as job:
        job.wait_for_line("^step 1 on 2")
        broken.touch()
        kill_and_wait(job, "the job continues unchanged")
        broken.unlink()
        job.wait_for_line("^relaunched", LIMIT_S)
        orphan = psutil.Process(int(late.read_text()))
        late.unlink()
        orphan.wait(LIMIT_S)
        end_after_relaunch(job, tmp_path)
        done = job.finish(LIMIT_S)
    assert done.status == 0 and done.stdout.count("right: True") == 2, done


@pytest.mark.soak
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM, 0], ids=["SIGUSR1", "SIGTERM", "its end"])
def test_a_job_that_stops_while_new_ranks_start_leaves_nothing(tmp_path, number):
    slow = tmp_path / "slow"
    program = driver(tmp_path, f"if os.path.exists({str(slow)!r}): time.sleep(600)")
    with supervised([], ranks=2, program=program, env={"TASKGRAPH_CHECKPOINT": str(tmp_path / "kept")}) as job:
        job.wait_for_line("^step 1 on 2")
        slow.touch()
        kill_and_wait(job, REPLACES)
        job.kill(number) if number else (tmp_path / "enough").touch()
        done = job.finish(LIMIT_S)
    assert done.status == (STOPPED_EARLY if number else 0), done


@pytest.mark.soak
@pytest.mark.parametrize(("options", "steps"), [([], 45), (["--no-replace"], 200)], ids=["too late", "not wanted"])
def test_without_a_replacement_the_slower_steps_count_as_lost(tmp_path, options, steps):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 step=35"}
    with supervised([], ranks=2, program=driver(tmp_path, steps=steps), options=options, env=env) as job:
        done = job.finish(LIMIT_S)
    assert "1 failure survived" in done.stderr and "new ranks" not in done.stderr, done
    assert float(re.search(r"(\S+) s of time lost", done.stderr)[1]) > 0


@pytest.mark.parametrize("kind", ["run", "steps"])
def test_a_job_with_a_rank_that_hangs_is_launched_again_with_the_stacks_in_the_log(tmp_path, kind):
    (hang := tmp_path / "hang").touch()
    options = ["--hang-timeout", "3s"]
    with supervised([kind, 0, 40, 10], ranks=2, program=PROGRAM, options=options, env={"HANG": str(hang)}) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0 and results(done.stdout) == undisturbed(40), done
    assert re.search(r"the job has hung for \d+ s in step \d+\n", done.stderr), done
    assert re.search(r"rank 1:\n(  File .*\n)*  File .*strength.py.*, in hang\n", done.stderr), done
    closing = re.search(r"(?:1 failure survived,|none had been saved;) (\S+) s of time lost", done.stderr)
    assert closing and float(closing[1]) > 3, done  # the hang may come before the first snapshot of a step


@pytest.mark.soak
def test_under_mpirun_a_spare_sleeps_until_it_takes_over(tmp_path):
    with spmd.start(driver(tmp_path), ranks=3, ulfm=True) as job:
        job.wait_for_line("^step 30 on 2")
        ranks = job.ranks()
        spare, began = psutil.Process(ranks[2]), time.monotonic()
        before = sum(spare.cpu_times()[:2])
        job.wait_for_line("^step 130 on 2")
        assert sum(spare.cpu_times()[:2]) - before < (time.monotonic() - began) / 4
        os.kill(ranks[0], signal.SIGKILL)
        job.wait_for_line("rank 2 takes over task 0")
        (tmp_path / "enough").touch()
        done = job.finish(LIMIT_S)
    assert "on 1" not in done.stdout and "times as long" not in done.stderr, done
    assert "1 failure survived (rank 0 lost)" in done.stderr


@pytest.mark.soak
def test_ranks_of_tg_steps_that_share_a_slot_spread_out_without_a_complaint_of_mpi(tmp_path):
    hostfile, enough = tmp_path / "hosts", tmp_path / "enough"
    hostfile.write_text("localhost slots=1\n")
    options, env = ["--no-ulfm", "--hostfile", str(hostfile)], {"ENOUGH": str(enough)}
    with supervised(["steps", 0, 1_000_000, 20], ranks=2, program=PROGRAM, options=options, env=env) as job:
        job.wait_for_line("^step 20$")
        hostfile.write_text("localhost slots=2\n")
        job.wait_for_line("the program goes on at step", LIMIT_S)
        enough.touch()
        done = job.finish(LIMIT_S)
    steps = [int(one) for one in re.findall(r"^step (\d+)$", done.stdout, re.MULTILINE)]
    assert steps == list(range(len(steps))) and results(done.stdout) == undisturbed(len(steps))
    assert done.status == 0 and "---" not in done.stderr, done
