"""Small graphs, written as source, that run plainly or through each kind of restore.

Each run executes the source anew, so it has its own global variables, like a new process. The result of a task is the
list of numbers that its ``step`` has returned. It is kept in a protected array, so a program that changes nothing else
still gets the compiled snapshots.
"""

from __future__ import annotations

import gc
import importlib.util
import json
import os
import re
import signal
import sys
import time
import zlib
from collections.abc import Mapping
from dataclasses import astuple, dataclass, replace
from pathlib import Path
from textwrap import dedent, indent
from types import SimpleNamespace
from unittest import mock

import numpy as np

import taskgraph as tg
from tests.helpers.program_runs import end_program

TASKS, EPOCHS = 2, 10
LATE = 5
"""An epoch between the last snapshot and the kill of `killed`, and before the stop of `Program.stop`."""
STOP = 6

_SOURCE = """\
import collections, copy, functools, itertools, os, random, time, types
import numpy as np
import taskgraph as tg
from tests.helpers.graph_programs import EPOCHS, LATE, Stepping

{top}

class Node(Stepping):
    def setup(self, framework):
{init}

    def step(self, epoch):
{step}

{members}
"""


class Stepping(tg.Task):
    meets, ends_early, id = False, False, None

    def init(self, framework):
        self.id = framework.task_id if self.id is None else self.id
        self.returned = framework.protect("returned", np.zeros(EPOCHS))
        self.setup(framework)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.compute, outs=ctx.allreduce("all") if self.meets else ())
        if self.meets:
            ctx.compose(lambda ins, outs: ins[0].get(), ins=ctx.allreduce("all"))

    def compute(self, ins, outs):
        self.returned[self.ctx.epoch] = self.step(self.ctx.epoch)
        for out in outs:
            out.put(0)
        if (self.ctx.task_id, self.ctx.epoch) == (0, STOP) and "JOB_STOPS" in os.environ:
            os.kill(os.getpid(), signal.SIGUSR1)
        if self.ends_early and self.ctx.task_id == self.ctx.num_tasks - 1:
            time.sleep(0.1)  # lets the other rank run ahead
            if self.ctx.epoch == LATE - 1:
                self.ctx.shutdown()

    def exit(self):
        for epoch in range(LATE, EPOCHS) if self.ends_early else ():
            self.returned[epoch] = self.step(epoch)
        return self.returned.tolist()


@dataclass(frozen=True)
class Program:
    """The bodies of ``init`` and of ``step(self, epoch)``, the code before the class, and further members of it."""

    init: str = "pass"
    step: str = "return epoch"
    top: str = ""
    members: str = ""

    def with_line(self, line):
        """Return the program with another line at the end of ``init``."""
        return replace(self, init=f"{dedent(self.init)}\n{line}")

    def with_top(self, line):
        return replace(self, top=f"{dedent(self.top)}\n{line}")

    def edited(self, old, new):
        assert any(old in text for text in astuple(self))
        return Program(*(text.replace(old, new) for text in astuple(self)))

    def write(self, name="program"):
        """Write the source into the working directory, and return its path."""
        depths = {"init": 8, "step": 8, "top": 0, "members": 4}
        source = _SOURCE.format(**{part: indent(dedent(getattr(self, part)), " " * n) for part, n in depths.items()})
        path = Path(f"{name}.py").absolute()
        if not path.exists() or path.read_text() != source:
            path.write_text(source)
        return path

    def plain(self):
        """Return the results without taskgraph, where each task has a process of its own."""
        results = []
        for task_id in range(TASKS):
            task = load(self.write(f"plain_{zlib.crc32(repr(self).encode())}"))()
            task.init(SimpleNamespace(task_id=task_id, protect=lambda name, value=None, **options: value))
            results.append([float(task.step(epoch)) for epoch in range(EPOCHS)])
        return results

    def job(self, *, num_tasks=TASKS, **options):
        cls = load(self.write())
        job = tg.Job("program", num_tasks, epochs=EPOCHS, progress="off", **{"strict": True} | options)
        job.set_task_builder(lambda task_id: cls())
        return job

    def run(self, *, status=0, **options):
        """Return the results of a job in this process."""
        return results_of(self.job(**options), status)

    def rehearsed(self, **options):
        """Return the results of a job whose tasks are built anew and restored after each epoch."""
        return self.run(rehearse=True, **options)

    def stop(self, **options):
        """Run a job up to a checkpoint after the epoch `STOP`."""
        self.run(status=75, checkpoint="saved", **options)

    def resume(self, **options):
        return self.run(checkpoint="saved", **{"resume": "require"} | options)

    def resumed(self, **options):
        """Return the results of a job that is stopped once."""
        self.stop(**options)
        return self.resume(**options)


def load(path):
    """Execute the source of a program as a module, and return its class of tasks."""
    module = sys.modules[path.stem] = importlib.util.module_from_spec(
        importlib.util.spec_from_file_location(path.stem, path)
    )
    exec(compile(path.read_text(), path, "exec"), vars(module))  # an import might take the bytecode of an earlier text
    return module.Node


def forget_programs():
    """Free what the programs so far have left open."""
    for name in [name for name in sys.modules if re.fullmatch(r"program(_\d+)?|plain_\d+", name)]:
        del sys.modules[name]
    gc.collect()


def results_of(job, status=0):
    """Run a job as the only one of a script. With the status 75, it is stopped."""
    try:
        with mock.patch.dict(os.environ, {"JOB_STOPS": ""} if status == 75 else {}):
            assert job.start() == status
        return None if status else list(job.results)
    finally:
        end_program()


def _write_all(programs):
    return [program.write(f"program_{at}") for at, program in enumerate(programs.values())]


def _job_of_all(paths, **options):
    classes, looks_ahead = [load(path) for path in paths], "TASKGRAPH_LOOKAHEAD" in os.environ

    def build(task_id):
        task = classes[task_id % len(classes)]()
        task.meets, task.ends_early, task.id = not looks_ahead, looks_ahead, task_id // len(classes)
        return task

    job = tg.Job("programs", TASKS * len(classes), epochs=EPOCHS, progress="off", **options)
    job.set_task_builder(build)
    return job


def _wrong_among(programs, results):
    return [name for at, (name, one) in enumerate(programs.items()) if results[at :: len(programs)] != one.plain()]


def wrong_after_resume(programs: Mapping[str, Program]):
    """Run programs as one job that is stopped once. Return the names of those that lack their plain results."""
    paths = _write_all(programs)
    results_of(_job_of_all(paths, checkpoint="saved"), 75)
    return _wrong_among(programs, results_of(_job_of_all(paths, checkpoint="saved", resume="require")))


def killed(programs: Mapping[str, Program], mpirun, *, ranks=2, **options):
    """Run programs as one job on two hosts, of which one dies. Return how the job has ended.

    Task 0 of each program survives and goes back from epoch 7 to 4. Task 1 is built anew.
    """
    options = {"faults": "kill rank=1 epoch=7", "ranks_per_host": 1, "backups": 1, "protect_every": 4} | options
    options.setdefault("strict", 1)
    env = {f"TASKGRAPH_{name.upper()}": str(value) for name, value in options.items()}
    env |= {"PYTHONPATH": str(Path(__file__).parents[2]), "TORCHINDUCTOR_CACHE_DIR": str(Path("torch").absolute())}
    script = "from tests.helpers.graph_programs import main\nmain()\n"
    return mpirun.run(script, ranks=ranks, args=_write_all(programs), env=env, ulfm=True, cwd=Path.cwd(), timeout_s=200)


def results_of_killed():
    return json.loads(Path("results.json").read_text())


def wrong_after_kill(programs: Mapping[str, Program], mpirun, **options):
    """Return the names of the programs that lack their plain results after `killed`."""
    done = killed(programs, mpirun, **options)
    assert done.status == 0 and "takes over" in done.stderr and "PROTECTED" not in done.stderr, done
    return _wrong_among(programs, results_of_killed())


def wrong_after_lookahead(programs: Mapping[str, Program], mpirun):
    """Do the same for a job that ends before `LATE`, when one rank is past that. `exit` makes the other steps."""
    done = killed(programs, mpirun, faults="", lookahead=EPOCHS, protect_every=3)
    assert done.status == 0 and "PROTECTED" not in done.stderr, done
    return _wrong_among(programs, results_of_killed())


def main():
    """Run the job of `killed`."""
    job = _job_of_all(map(Path, sys.argv[1:]))
    status = job.start()
    if job.is_main and not status:
        Path("results.json").write_text(json.dumps(list(job.results)))
    sys.exit(status)
