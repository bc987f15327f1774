"""The mistakes of a program that was ported from mpi4py are named, their remedies work, and look-alikes are not."""

from __future__ import annotations

import os
import random
import re
import signal
import time
import traceback
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.program_runs import end_program


def run(cls, num_tasks=1, epochs=3, status=0, **options):
    job = tg.Job("ported", num_tasks, epochs=epochs, progress="off", threads=1, **options)
    job.set_task_builder(lambda task_id: cls())
    assert job.start() == status
    return None if status else job.results[0]


class Stepping(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)


def walker(in_init, draw):
    class Walker(Stepping):
        def init(self, framework):
            in_init()
            self.x = framework.protect("x", 0.0)

        def step(self, ins, outs):
            self.x += draw()

        def exit(self):
            return float(self.x)

    return Walker


def is_reported_until_the_job_has_it(module_name, seed, draw, caplog):
    task = walker(lambda: seed(1), draw)
    ends = [run(task, random_streams=True, seed=number) for number in (0, 1)]
    assert ends[0] != ends[1] and not caplog.text
    assert run(task, num_tasks=2, random_streams=True) == ends[0]
    return caplog.text.count(f"gives to {module_name} in init has no effect") == 1 and "seed=" in caplog.text


@pytest.mark.parametrize(("name", "module"), [("np.random", np.random), ("random", random)])
def test_a_seed_in_init_that_the_streams_replace_is_named(name, module, caplog):
    np.random.random()  # the seed of the tests has been used
    assert is_reported_until_the_job_has_it(name, module.seed, module.random, caplog)


@pytest.mark.torch
def test_so_is_a_seed_for_pytorch(caplog):
    import torch

    assert is_reported_until_the_job_has_it("torch", torch.manual_seed, lambda: torch.rand(()).item(), caplog)


def test_so_is_a_seed_of_the_script(caplog):
    np.random.seed(5)
    run(walker(bool, np.random.random), random_streams=True)
    assert "gives to np.random before the job has no effect" in caplog.text


@pytest.mark.parametrize("in_init", [lambda: (np.random.seed(0), np.random.rand(312)), lambda: random.seed(0)])
def test_a_seed_for_initial_weights_or_for_an_unused_generator_is_not(in_init, caplog):
    np.random.random()
    run(walker(in_init, np.random.random), random_streams=True)
    assert not caplog.text


def test_a_call_of_mpi_in_an_epoch_is_an_error_unless_it_stays_within_the_process(mpirun):
    program = """
        import taskgraph as tg
        from mpi4py import MPI

        class Summing(tg.Task):
            def set_epoch(self, ctx, epoch):
                ctx.compose(self.sum)

            def sum(self, ins, outs):
                assert MPI.COMM_SELF.bcast(1) == MPI.COMM_WORLD.Get_size()
                if self.ctx.epoch >= 50:
                    assert MPI.COMM_WORLD.allreduce(1) == 1

        job = tg.Job("sums", 3, epochs=MPI.COMM_WORLD.bcast(60), progress="off")
        job.set_task_builder(lambda task_id: Summing())
        raise SystemExit(job.start())
    """
    done = mpirun.run(program, ranks=1)
    assert done.status == 1 and "epoch 50: NOT PROTECTED" in done.stderr, done
    assert "calls COMM_WORLD.allreduce of mpi4py while the graph runs" in done.stderr, done


def test_calls_of_mpi_count_from_the_task_builder_on(mpirun):
    program = """
        import sys, numpy as np, taskgraph as tg
        from mpi4py import MPI
        from mpi4py.util import pkl5

        world = MPI.COMM_WORLD
        def call(now):
            if now == when:
                function()

        class Node(tg.Task):
            def __init__(self):
                call("builder")

            def init(self, framework):
                call("init")

            def set_epoch(self, ctx, epoch):
                ctx.compose(lambda ins, outs: call("epoch"))

        before = [dict(vars(cls)) for cls in (MPI.Comm, MPI.Intracomm)]
        for when, function in [  # a library that is alone in its world does not end even a strict job
            ("builder", lambda: world.bcast(1)),
            ("init", lambda: world.Ibcast(np.ones(1)).Wait()),
            ("init", lambda: pkl5.Intracomm(world).isend(1, MPI.PROC_NULL).wait()),
            ("epoch", lambda: world.scan(1)),
            ("init", lambda: MPI.COMM_SELF.bcast(1)),
        ]:
            job = tg.Job("calls", 1, epochs=2, progress="off", strict=function.__code__.co_names[0] == "pkl5")
            job.set_task_builder(lambda task_id: Node())
            assert job.start() == 0 and [vars(cls) for cls in (MPI.Comm, MPI.Intracomm)] == before
    """
    done = mpirun.run(program, ranks=1)
    calls = re.findall(r"calls COMM_WORLD\.(\w+) of mpi4py while the graph runs(, through \S+\w)?", done.stderr)
    expected = [("bcast", ""), ("Ibcast", ""), ("Isend", ", through mpi4py.util.pkl5"), ("scan", "")]
    assert (done.status, calls) == (0, expected), done


def writer(folder, stops, title=""):
    stops = tg.scratch([stops])

    class Writer(Stepping):
        def step(self, ins, outs):
            self.ctx.on_commit(Path.write_text, Path(folder, f"10-{self.ctx.epoch}"), title)
            if stops[0] and self.ctx.epoch == 1:
                os.kill(os.getpid(), signal.SIGUSR1)

    Path(folder).mkdir(exist_ok=True)
    end_program()
    return Writer


@pytest.mark.parametrize("is_in_path", [True, False])
def test_a_folder_with_the_time_in_its_name_keeps_its_first_name(is_in_path, tmp_path, caplog):
    first, second = (f"{tmp_path}/{time.strftime('%Y%m%d')}_{clock}" for clock in ("0101", "0102"))
    folders = (first, second) if is_in_path else (tmp_path / "frames",) * 2
    run(writer(folders[0], True, first), epochs=5, status=75, checkpoint=tmp_path / "saved")
    run(writer(folders[1], False, second), epochs=5, checkpoint=tmp_path / "saved")
    assert (f"goes on writing into {first}" in caplog.text) == is_in_path and len(os.listdir(folders[0])) == 5
    assert is_in_path or not caplog.text


@pytest.mark.parametrize("is_of_today", [True, False])
def test_a_stop_warns_if_the_path_of_its_checkpoint_comes_from_the_clock(is_of_today, tmp_path, caplog):
    name = time.strftime("%Y-%m-%d_%H%M%S") if is_of_today else "2001-02-03_040506"
    run(writer(tmp_path / "frames", True), epochs=5, status=75, checkpoint=tmp_path / name)
    assert (f"resume with checkpoint='{tmp_path / name}'" in caplog.text) == is_of_today


class Thermostat:
    def __init__(self, temperature):
        self.temperature, self.steps, self.t = temperature, 0, np.zeros(3)

    def step(self):
        self.steps, self.t[:] = self.steps + 1, self.temperature


def box(how, temperature, stops):
    stops = tg.scratch([stops])

    class Box(Stepping):
        def init(self, framework):
            if how == "replicated":
                self.model = framework.replicated("model", lambda: Thermostat(temperature))
            elif how == "unprotected":
                self.model = SimpleNamespace(temperature=temperature, t=framework.protect("t", np.zeros(3)))
            else:
                self.model = framework.protect("model", Thermostat(temperature))

        def set_epoch(self, ctx, epoch):
            ctx.update(Thermostat.step, "model") if how == "replicated" else ctx.compose(self.step)
            if stops[0] and epoch == 1:
                os.kill(os.getpid(), signal.SIGUSR1)

        def step(self, ins, outs):
            if how == "assigned":
                self.model.temperature = temperature
            if how == "scheduled":
                self.model.temperature -= 1
            self.model.t.fill(self.model.temperature) if how == "unprotected" else self.model.step()

        def exit(self):
            return self.model.t[0]

    end_program()
    return Box


@pytest.mark.parametrize(
    ("how", "result", "said"),
    [
        ("protected", 350, ""),
        ("assigned", 350, ""),
        ("replicated", 350, ""),
        ("scheduled", 295, "or protect has copied them: self.model.temperature = 298 (not 350). To replace"),
        ("unprotected", 350, ""),
    ],
)
def test_a_resume_says_whether_an_edited_setting_applies(how, result, said, tmp_path, caplog):
    options = {"epochs": 5, "num_tasks": 2, "checkpoint": tmp_path}
    run(box(how, 300, stops=True), status=75, inputs=300, **options)
    assert run(box(how, 350, stops=False), inputs=350, resume="changed", **options) == result
    assert said in caplog.text and caplog.text.count("do not apply") == bool(said), caplog.text


def puts(task, ins, outs):
    outs[0].put(1)


def gets(task, ins, outs):
    ins[0].get()


def positional(ctx, put, get):
    ctx.compose(put, ctx.allreduce("sum"))
    ctx.compose(get, ctx.allreduce("sum"))


def twice(ctx, put, get):
    for _ in range(2):
        ctx.compose(put, outs=ctx.allreduce("sum"))
        ctx.compose(get, ins=ctx.allreduce("sum"))


@pytest.mark.parametrize(
    ("compose", "advice"),
    [
        (lambda ctx, put, get: ctx.rank, "write ctx.task_id"),
        (lambda ctx, put, get: ctx.Get_size(), "write ctx.num_tasks"),
        (lambda ctx, put, get: ctx.bcast(1), "Use ctx.broadcast. A collective takes a name"),
        (lambda ctx, put, get: ctx.Send(1, 0), "outs=ctx.outbound(receiver, tag)"),
        (lambda ctx, put, get: ctx.compose(lambda ins, outs: ctx.allreduce(np.ones(3))), "takes a name, not a value"),
        (lambda ctx, put, get: ctx.compose(lambda ins, outs: ctx.allreduce(7) / 2), "takes a name, not a value"),
        (lambda ctx, put, get: ctx.compose(put), "has no outs: in set_epoch, write ctx.compose(processor, outs=...)"),
        (lambda ctx, put, get: ctx.compose(get, ins=ctx.allreduce("sum")), "Write ctx.compose(processor, outs=...)"),
        (positional, "write compose(processor, outs=...)"),
        (twice, "Use another tag for each value"),
    ],
)
def test_a_habit_of_mpi_gets_advice_in_a_short_traceback(compose, advice):
    class Ported(tg.Task):
        put, get = puts, gets

        def set_epoch(self, ctx, epoch):
            compose(ctx, self.put, self.get)

    with pytest.raises((tg.UsageError, AttributeError, TypeError, IndexError)) as raised:
        run(Ported)
    assert advice in "".join(traceback.format_exception_only(raised.value))
    assert len(raised.traceback) <= 8
