"""Each cell of the manual's table of `resume` is what a real script does."""

import re
import shutil
from pathlib import Path
from typing import get_args

import pytest

from taskgraph.config import Resuming

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/reference/stored-jobs.md").read_text(encoding="utf-8")
LINES = re.search(r"(?m)^\| the stored job \|.*?\n\n", PAGE, re.DOTALL)[0].strip().splitlines()
HEAD, _, *ROWS = ([cell.strip() for cell in line.split("|")[1:-1]] for line in LINES)
COLUMNS = {value: at for at, cell in enumerate(HEAD) for value in re.findall(r"`(\w+)`", cell)}

SCRIPT = """
import os, signal, sys
import numpy as np
import taskgraph as tg

GAIN = {gain}

class Cell(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.zeros(()))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += GAIN * {factor} * np.loadtxt("data.txt")
        print(self.ctx.epoch, flush=True)
        if self.ctx.epoch == 1 and os.path.exists("stop"):
            os.kill(os.getpid(), signal.SIGUSR1)

job = tg.Job("fit", {tasks}, epochs={epochs}, seed={seed}, inputs=[{inputs}],
             checkpoint="saved", code_version={version})
job.set_task_builder(lambda task_id: Cell())
if status := job.start():
    sys.exit(status)
if os.path.exists("kill"):
    os.kill(os.getpid(), signal.SIGKILL)
{rest}
"""
FIRST = {
    "gain": 1,
    "factor": 1,
    "data": 1,
    "tasks": 1,
    "epochs": 4,
    "seed": 0,
    "inputs": 1,
    "version": None,
    "rest": "",
}

# The file that ends the first run early, for each way in which that may have ended.
STORED = {
    "there is none": [None],
    "is unfinished, or had fewer epochs": ["stop", "fewer"],
    "has finished, and its script was interrupted": ["kill"],
    "has finished, and its script has ended": ["nothing"],
    "has finished": ["nothing", "kill"],
}
# Each form of a change. `version` applies to both runs.
CHANGES = {
    "": [{}],
    "the same computation": [{}, {"rest": "plot = True", "version": 1}],
    "another computation": [{"factor": 2}, {"gain": 2}, {"data": 2}],
}


def cases():
    """Yield each form of each row. CI runs the first two."""
    for row in ROWS:
        forms = [(ending, change) for ending in STORED[row[0]] for change in CHANGES[row[1]]]
        for at, form in enumerate(forms):
            yield pytest.param(row, *form, id=f"{row[0]}: {row[1]}: {at}", marks=[pytest.mark.soak] if at > 1 else [])


def outcome(done):
    if done.status:
        return "fails" if done.status == 1 and "UsageError" in done.stderr and not done.stdout else done.stderr
    epochs = list(map(int, done.stdout.split()))
    if not epochs:
        return "returns"
    return "resumes" if epochs[0] else "computes"


def test_the_table_has_each_value():
    assert COLUMNS.keys() == set(get_args(Resuming))


@pytest.mark.slow
@pytest.mark.parametrize(("row", "ending", "change"), list(cases()))
def test_a_script_does_what_its_row_says(forked, tmp_path, row, ending, change):
    script, saved, copy = tmp_path / "fit.py", tmp_path / "saved", tmp_path / ".copy"

    def write(parts):
        script.write_text(SCRIPT.format(**parts))
        (tmp_path / "data.txt").write_text(str(parts["data"]))

    saved.mkdir()
    if ending is not None:
        write(FIRST | {"version": change.get("version"), "epochs": 2 if ending == "fewer" else 4})
        (tmp_path / ending).touch()
        assert forked.run(script).status == {"stop": 75, "kill": -9}.get(ending, 0)
        (tmp_path / ending).unlink()
    write(FIRST | change)
    saved.rename(copy)
    found = {}
    for resume in COLUMNS:
        shutil.copytree(copy, saved)
        found[resume] = outcome(forked.run(script, TASKGRAPH_RESUME=resume))
        shutil.rmtree(saved)
    assert found == {resume: row[at] for resume, at in COLUMNS.items()}


def test_only_the_generated_batch_script_asks_for_stored_results():
    assert "RESUME" not in (ROOT / "examples/study.sh").read_text(encoding="utf-8")
    assert "${TASKGRAPH_RESUME:-idempotent}" in (ROOT / "taskgraph/cli/batch_script.py").read_text(encoding="utf-8")
