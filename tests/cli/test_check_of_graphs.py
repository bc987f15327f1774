"""``taskgraph check`` compares a graph in one process with the same graph on two ranks, one of which is killed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap
import time

import psutil
import pytest

GRAPH = """
import ctypes, itertools, os, random, sys, time, types
import numpy as np
import taskgraph as tg
{driver}

class Adder(tg.Task):
    def init(self, framework):
        self.total = framework.protect("total", np.zeros(1))
        {init}

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.add)

    def add(self, ins, outs):
        {step}

    def exit(self):
        return {result}

for number, epochs in enumerate({epochs}):
    job = tg.Job(f"adder-{{number}}", num_tasks=4, epochs=epochs)
    job.set_task_builder(lambda task_id: Adder())
    if status := job.start():
        sys.exit(status)
"""


STEP = "self.total += self.ctx.rng.random()"


def check(folder, *options, driver="", init="", step=STEP, result=None, epochs=(100,), **environ):
    source = GRAPH.format(driver=textwrap.dedent(driver), init=init, step=step, result=result, epochs=epochs)
    (folder / "driver.py").write_text(source)
    command = [sys.executable, "-m", "taskgraph", "check", *options, "driver.py"]
    done = subprocess.run(command, cwd=folder, env=os.environ | environ, capture_output=True, text=True, timeout=300)
    assert [path.name for path in folder.iterdir()] == ["driver.py"]
    return done.returncode, done.stdout + done.stderr


PLACED = {
    "a counter of the process": {
        "driver": "numbers = itertools.count()",
        "init": "self.total += next(numbers)",
    },
    "a library's generator in init": {
        "init": "self.share = ctypes.CDLL(None).rand()",
        "step": "self.total += self.share",
    },
    "a library's broadcast in init": {
        "driver": "from mpi4py import MPI",
        "init": "self.total += MPI.COMM_WORLD.bcast(framework.task_id)",
    },
}


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("cause", PLACED)
def test_a_value_that_depends_on_the_placement_is_named(tmp_path, cause):
    status, said = check(tmp_path, **PLACED[cause])
    assert status == 1 and "OK" not in said, said
    assert re.search(r"PLACEMENT: .*\n  total, at epoch [01] in task 2", said), said


@pytest.mark.soak
@pytest.mark.parametrize("draw", ["random.sample(range(1000), 1000)", "np.random.permutation(1000).tolist()"])
def test_data_that_each_process_deals_differently_fails_although_one_process_always_has_all_of_it(tmp_path, draw):
    step = "self.total += sum(ins[0].get())"
    source = GRAPH.format(driver=f"data = {draw}", init="", step=step, result=None, epochs=[100]).replace(
        "ctx.compose(self.add)",
        "parts = ctx.allreduce('parts')\n"
        "        ctx.compose(lambda ins, outs: outs[0].put(np.array([sum(data[ctx.task_id :: 4])])), outs=parts)\n"
        "        ctx.compose(self.add, ins=parts)",
    )
    (tmp_path / "driver.py").write_text(source)
    command = [sys.executable, "-m", "taskgraph", "check", "driver.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and re.search("PLACEMENT: .*\n  total, at epoch 1 ", done.stdout), done


@pytest.mark.soak
def test_a_value_that_only_a_rollback_changes_is_blamed_on_the_failure(tmp_path):
    step = (
        "self.total += 1 + ((self.ctx.task_id, self.ctx.epoch) in seen); seen.add((self.ctx.task_id, self.ctx.epoch))"
    )
    status, said = check(tmp_path, driver="seen = set()", step=step)
    assert status == 1 and re.search(r"after the failure of a rank\n  total, at epoch \d+", said), said


@pytest.mark.parametrize(
    "state", ["bytearray(self.memory)", pytest.param("{'inner': [bytearray(self.memory)]}", marks=pytest.mark.soak)]
)
def test_the_check_sees_into_what_a_registered_object_saves(tmp_path, state):
    driver = f"""
    class Model:
        memory = b""
        def save(self):
            return {state}
        def restore(self, state):
            self.memory = bytes(state if isinstance(state, bytearray) else state["inner"][0])
    tg.register(Model, save=Model.save, restore=Model.restore)
    """
    init, step = "self.model = framework.protect('model', Model())", "self.model.memory += b'%d' % libc.rand()"
    status, said = check(tmp_path, driver=driver + "libc = ctypes.CDLL(None)", init=init, step=step)
    assert status == 1 and "after a resume\n  model, at epoch 11" in said, said


@pytest.mark.soak
def test_a_correct_graph_passes_and_its_times_are_listed(tmp_path):
    status, said = check(tmp_path, init="self.log = framework.protect('log', {'began': time.time()})")
    assert status == 0 and "same on 2 ranks, and after one of them was killed" in said, said
    assert re.search(r"Not compared.*: log\['began'\]", said) and "--job 2" in said and "Only job" not in said, said


@pytest.mark.soak
def test_an_array_counts_by_its_elements_whatever_it_is_a_view_of(tmp_path):
    init = "self.kept = framework.protect('kept', {})"
    step = "self.kept['x'] = np.ones(2) if MPI.COMM_WORLD.size == 1 else np.ones(5)[3:]"
    status, said = check(tmp_path, "--steps=2", driver="from mpi4py import MPI", init=init, step=step)
    assert status == 0 and "one of them was killed" in said, said


@pytest.mark.soak
def test_a_graph_that_begins_without_a_seed_is_compared_from_its_checkpoint_on(tmp_path):
    status, said = check(tmp_path, init="self.total += np.random.default_rng().random()")
    assert status == 0 and "one of them was killed" in said and "Not checked: several ranks before epoch 10" in said, (
        said
    )


@pytest.mark.soak
@pytest.mark.parametrize("rank", ["MPI.COMM_WORLD.rank", "MPI.COMM_WORLD.Get_rank()", "int(os.getenv('PMIX_RANK', 0))"])
def test_a_program_that_asks_for_its_rank_is_told_what_was_not_checked(tmp_path, rank):
    status, said = check(tmp_path, driver="from mpi4py import MPI", init=f"self.total += {rank}")
    assert status == 0 and re.search("Not checked: several ranks.*asks for its rank.*total", said), said


@pytest.mark.soak
@pytest.mark.parametrize(
    "unused", ["def debug(comm): print(comm.Get_rank())", "if '-v' in sys.argv: print(os.environ['PMIX_RANK'])"]
)
def test_a_program_that_only_mentions_its_rank_is_checked(tmp_path, unused):
    status, said = check(tmp_path, driver=f"numbers = itertools.count()\n{unused}", init="self.total += next(numbers)")
    assert status == 1 and "PLACEMENT" in said, said


@pytest.mark.soak
@pytest.mark.parametrize("epochs", [1, 8, 15])
def test_what_exit_returns_is_compared_apart_from_times(tmp_path, epochs):
    result = "{'total': self.total, 'ended': time.time(), 'share': %s}"
    status, said = check(tmp_path, result=result % "ctypes.CDLL(None).rand()", epochs=[epochs])
    assert status == 1 and re.search(rf"PLACEMENT.*\n  exit\(\)\['share'\], at epoch {epochs} .*\n\n", said), said
    status, said = check(tmp_path, result=result % 1, epochs=[epochs])
    assert status == 0 and re.search(r"Not compared.*: exit\(\)\['ended'\]\n", said), said


@pytest.mark.soak
def test_the_ranks_end_when_the_check_is_killed(tmp_path):
    step = "if MPI.COMM_WORLD.size > 1: open(f'{os.getpid()}.pid', 'w').close(), time.sleep(600)"
    source = GRAPH.format(driver="from mpi4py import MPI", init="", step=step, result=None, epochs=[100])
    (tmp_path / "driver.py").write_text(source)
    command, environ = [sys.executable, "-m", "taskgraph", "check", "driver.py"], os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=tmp_path, env=environ) as checking:
        try:
            while len(list(tmp_path.glob("*.pid"))) < 2 and checking.poll() is None:
                time.sleep(0.1)
            started = psutil.Process(checking.pid).children(recursive=True)
        finally:
            checking.kill()
    assert {int(file.stem) for file in tmp_path.glob("*.pid")} < {one.pid for one in started}
    alive = [one for one in psutil.wait_procs(started, 60)[1] if one.status() != psutil.STATUS_ZOMBIE]
    for one in alive:
        one.kill()
    assert not alive


@pytest.mark.soak
def test_without_a_working_mpi_the_check_says_what_it_has_not_checked(tmp_path):
    status, said = check(tmp_path, OMPI_MCA_pml="absent")
    assert status == 0 and "Not checked: several ranks and a failure, since MPI cannot start" in said, said


@pytest.mark.soak
def test_a_program_that_fails_only_on_ranks_fails_the_check(tmp_path):
    status, said = check(tmp_path, driver="from mpi4py import MPI\nassert MPI.COMM_WORLD.size == 1, 'one only'")
    assert status == 1 and "on 2 ranks, although it runs in one process" in said and "one only" in said, said


@pytest.mark.soak
@pytest.mark.parametrize("epochs", [(1, 100), (3, 20, 100)])
def test_the_check_goes_on_to_the_job_after_those_that_end(tmp_path, epochs):
    step = "self.total += ctypes.CDLL(None).rand() if epochs == 100 else 1"
    status, said = check(tmp_path, step=step, epochs=epochs)
    assert status == 1 and re.search(rf"Job {len(epochs)}:\n(.*\n)*LOST STATE", said) and "range" not in said, said


@pytest.mark.soak
def test_a_script_whose_only_job_ends_is_not_told_of_other_jobs(tmp_path):
    status, said = check(tmp_path, epochs=[15])
    assert status == 0 and "job" not in said.lower(), said


def result_of(folder, *launcher, **environ):
    """Return the results of the driver that was checked last."""
    command = [sys.executable, *launcher, "driver.py"]
    done = subprocess.run(command, cwd=folder, env=os.environ | environ, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0 and "NOT PROTECTED" not in done.stderr, done
    return done.stdout


REMEDIES = {
    r"pass (random_streams)=True to the Job": (
        {"step": "self.total += np.random.random()"},
        lambda option: {f"TASKGRAPH_{option.upper()}": "1"},
    ),
    r"In a graph program, (protect) it": (
        {"init": "self.seen = []", "step": "self.seen.append(1); self.total += len(self.seen)"},
        lambda method: {"init": f"self.seen = framework.{method}('seen', [], copy=False)"},
    ),
    r"(seed) it with the step number": (
        {"driver": "libc = ctypes.CDLL(None)", "step": "self.total += libc.rand()"},
        lambda _: {"step": "libc.srand(self.ctx.epoch); self.total += libc.rand()"},
    ),
    r"create it from the task's (id)": (
        PLACED["a counter of the process"],
        lambda _: {"init": "self.total += next(itertools.count(framework.task_id))"},
    ),
}


@pytest.mark.soak
@pytest.mark.parametrize("remedy", REMEDIES)
def test_a_printed_remedy_passes_the_check_and_gives_the_result_of_one_process_after_a_kill(tmp_path, remedy):
    original, mend = REMEDIES[remedy]
    status, said = check(tmp_path, "--steps=2", **original)
    assert status in (1, 3), said
    mended = original | mend(re.search(remedy, " ".join(said.split()))[1])
    status, said = check(tmp_path, "--steps=2", result="self.total.item()", **mended)
    assert status == 0 and "Not checked" not in said, said
    with (tmp_path / "driver.py").open("a") as driver:
        driver.write("if job.is_main:\n    print(job.results)\n")
    environ = {name: value for name, value in mended.items() if name.isupper()}
    launcher = "-m", "taskgraph", "run", "-n", "2", "--host", "localhost:2"
    killed = result_of(tmp_path, *launcher, TASKGRAPH_FAULTS="kill rank=1 epoch=50", **environ)
    assert killed.splitlines()[-1] == result_of(tmp_path, **environ).strip()
