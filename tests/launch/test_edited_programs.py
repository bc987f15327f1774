"""One result never mixes two versions of a program unnoticed, and a finished job need not be computed again."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.helpers.supervised import LIMIT_S, kill_launcher, supervised

CELLS = """
import os, sys, time
from pathlib import Path
import numpy as np
import taskgraph as tg

HERE = Path(__file__).parent
RATE = 1
OFFSET = float((HERE / "offset.txt").read_text())

class Cell(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.zeros(()))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += RATE + OFFSET
        if "waits" in sys.argv:
            time.sleep(0.05)
            if self.ctx.epoch == 5:
                print("running", os.getpid(), self.ctx.task_id, flush=True)
            if (HERE / "enough").exists():
                self.ctx.shutdown()

    def exit(self):
        return float(self.u)

job = tg.Job("cells", 2, epochs=100_000 if "waits" in sys.argv else int(os.environ["EPOCHS"]), protect_every=1)
job.set_task_builder(lambda task_id: Cell())
status = job.start()
if job.is_main:
    print("result", job.results[0])
sys.exit(status)
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "offset.txt").write_text("0")
    (tmp_path / "cells.py").write_text(CELLS)
    return tmp_path / "cells.py"


def edit(script):
    script.write_text(CELLS.replace("RATE = 1", "RATE = 1.001"))


def alone(script, **variables):
    command = ["env", *(f"{name}={value}" for name, value in variables.items()), sys.executable, script.name]
    return subprocess.run(command, cwd=script.parent, capture_output=True, text=True, timeout=LIMIT_S)


def wait_for_message(job, text):
    for _ in range(int(10 * LIMIT_S)):
        if text in job.stderr or job.wait(0.1):
            break
    assert text in job.stderr, job.stderr


@pytest.mark.soak
def test_a_dead_rank_is_not_replaced_by_ranks_of_an_edited_script(script):
    with supervised(["waits"], ranks=2, program=script, options=["--oversubscribe"]) as job:
        pid = job.wait_for_line(r"running (\d+) 1", LIMIT_S)[1]
        edit(script)
        subprocess.run(["kill", "-9", pid], check=True)
        wait_for_message(job, f"new ranks would use edited files: {script}. The job continues on its old ranks")
        (script.parent / "enough").touch()
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert re.search(r"result \d+\.0\n", done.stdout), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("name", "old", "new", "cause"),
    [
        ("offset.txt", "0", "1", "OFFSET had another value"),
        ("cells.py", "+= RATE", "-= RATE", "the code of Cell.step has changed"),
        ("cells.py", '"result"', '"the result"', None),
    ],
)
def test_a_relaunch_without_checkpoints_stops_only_if_it_is_another_computation(script, name, old, new, cause):
    with supervised(["waits"], ranks=2, program=script, options=["--oversubscribe"]) as job:
        job.wait_for_line("running", LIMIT_S)
        (script.parent / name).write_text((script.parent / name).read_text().replace(old, new))
        kill_launcher(job)
        wait_for_message(job, "launching it again")
        (script.parent / "enough").touch()
        done = job.finish(LIMIT_S)
    assert (done.status, "result" in done.stdout) == ((1, False) if cause else (0, True)), done
    assert not cause or f"started it again: {cause}" in done.stderr, done


JOBS = {
    "graph": """
class Counter(tg.Task):
    def init(self, framework):
        self.total = framework.protect("total", np.zeros(()))

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: np.add(self.total, work(epoch), out=self.total))
        if epoch == 2 and EPOCHS is None:
            ctx.shutdown()

    def exit(self):
        return int(self.total)

job = tg.Job("sum", 1, epochs=EPOCHS)
job.set_task_builder(lambda task_id: Counter())
job.start()
result = job.results[0]
""",
    "pool": "result = tg.pool(lambda pool: sum(pool.map(work, range(3))), name='sum')",
    "run": """
def main(comm):
    total = 0
    for step in comm.steps(3):
        total += work(step)
    return total

result = tg.run(main, name="sum")
""",
}
HEAD = """
import numpy as np
import taskgraph as tg

def work(step):
    print("works")
    return step + 1

"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("kind", "epochs"), [("graph", None), ("graph", 3), ("pool", 3), ("run", 3)])
def test_the_advice_after_a_failure_gives_the_result_without_any_work(tmp_path, kind, epochs):
    script = tmp_path / "sum.py"
    script.write_text(f"EPOCHS = {epochs}{HEAD}{JOBS[kind]}\nprint(reslut)")
    failed = alone(script, TASKGRAPH_CHECKPOINT="saved")
    needs = "resume='require'" if epochs else "epochs=3 and resume='require'"
    way, resume = ("again", "auto") if kind == "pool" else (f"with {needs}", "require")
    assert re.search(f"failed after job 'sum' had finished.* run it {way}", failed.stderr), failed.stderr

    script.write_text(f"EPOCHS = 3{HEAD}{JOBS[kind]}\nprint(result)")
    fixed = alone(script, TASKGRAPH_CHECKPOINT="saved", TASKGRAPH_RESUME=resume)
    assert (fixed.returncode, fixed.stdout) == (0, "6\n"), fixed.stderr
    assert "failed after" not in fixed.stderr
