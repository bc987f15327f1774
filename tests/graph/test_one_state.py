"""All that a task protects is one state: references and views between its parts survive a restore."""

from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import taskgraph as tg
from tests.programs import aliasing

PROGRAM = Path(aliasing.__file__)


SLICED = """
    import numpy as np, torch
    import taskgraph as tg

    class Node(tg.Task):
        def init(self, framework):
            self.w, self.late = framework.protect("w", np.zeros({size})), framework.protect("late", dict())

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.late.setdefault("tail", torch.from_numpy(self.w[2:])).add_(1))

        def exit(self):
            print(self.w[:4])

    job = tg.Job("sliced", 1, epochs=4, rehearse=1, strict=1, progress="off")
    job.set_task_builder(lambda task_id: Node())
    raise SystemExit(job.start())
"""


def result_of(init, step, finish, epochs=4, **options):
    """Return the result of one task, which is built anew and restored after each epoch."""

    class Node(tg.Task):
        def init(self, framework):
            init(self, framework)

        def set_epoch(self, ctx, epoch):
            step(self, ctx)

        def exit(self):
            return finish(self)

    job = tg.Job("one", 1, epochs=epochs, rehearse=1, strict=1, progress="off", **options)
    job.set_task_builder(lambda task_id: Node())
    assert job.start() == 0
    return job.results[0]


@given(st.integers(0, 10**6))
def test_values_and_aliasing_are_those_of_plain_python_after_each_restore(seed):
    job = tg.Job("aliasing", 1, epochs=aliasing.EPOCHS, rehearse=1, strict=1, progress="off")
    job.set_task_builder(lambda task_id: aliasing.Scripted(seed))
    assert job.start() == 0
    assert job.results[0] == aliasing.plain(seed)


def test_and_after_a_kill(mpirun):
    done = mpirun.run(PROGRAM, ranks=3, env={"TASKGRAPH_FAULTS": "kill rank=1 epoch=8"}, ulfm=True)
    assert (done.status, done.stdout) == (0, "differ: []\n") and "1 failure survived" in done.stderr, done


def test_and_after_a_resume(mpirun, tmp_path):
    env = {"TASKGRAPH_CHECKPOINT": str(tmp_path)}
    assert mpirun.run(PROGRAM, ranks=2, env=env | {"TASKGRAPH_FAULTS": "raise rank=1 epoch=8"}).status == 1
    done = mpirun.run(PROGRAM, ranks=1, env=env)
    assert (done.status, done.stdout) == (0, "differ: []\n") and "goes on at epoch 6" in done.stderr, done


def test_an_object_that_an_epoch_creates_may_refer_to_replicated_state():
    def init(task, framework):
        task.model = framework.replicated("model", lambda: {"w": np.zeros(2)})
        task.seen = framework.protect("seen", {})

    def add_one(model):
        model["w"] += 1

    def step(task, ctx):
        ctx.compose(lambda ins, outs: task.seen.setdefault("w", task.model["w"][1:]))
        ctx.update(add_one, "model")

    assert result_of(init, step, lambda task: task.seen["w"].tolist()) == [4.0]


@pytest.mark.torch
@pytest.mark.parametrize("size", [8, 1 << 18])
def test_a_tensor_that_an_epoch_makes_of_a_slice_keeps_sharing_the_array(mpirun, size):
    done = mpirun.run(SLICED.format(size=size), ranks=1)
    assert (done.status, done.stdout) == (0, "[0. 0. 4. 4.]\n"), done.stderr


@pytest.mark.parametrize("every", [1, 10, 1000])
def test_rows_keep_sharing_a_text(every):
    def init(task, framework):
        task.state = framework.protect("state", {"text": None, "rows": []})

    def add_rows(state):
        state["text"] = state["text"] or str(list(range(50)))
        state["rows"] += [{"text": state["text"]} | ({} if at % every else {"w": np.ones(1)}) for at in range(1, 99)]

    def finish(task):
        return all(row["text"] is task.state["text"] for row in task.state["rows"])

    assert result_of(init, lambda task, ctx: ctx.compose(lambda ins, outs: add_rows(task.state)), finish)


@pytest.mark.parametrize("numbers", [[1, 2**63 + 1], [-1, 2**64 - 1], [2**63 + 1], [2**70 + 1]])
def test_a_checkpoint_returns_large_integers_as_they_were(numbers, tmp_path):
    def init(task, framework):
        task.seeds = framework.protect("seeds", numbers * 64, copy=False)

    result_of(init, lambda task, ctx: ctx.compose(lambda ins, outs: None), lambda task: None, checkpoint=tmp_path)
    assert list(map(repr, tg.load_checkpoint(tmp_path)[0]["seeds"])) == list(map(repr, numbers * 64))


def test_a_result_may_hold_a_lambda_that_has_captured_its_task():
    def init(task, framework):
        task.width, task.framework = 2, framework
        task.table = framework.protect("table", defaultdict(lambda: np.zeros(task.width)))

    def step(task, ctx):
        ctx.compose(lambda ins, outs: task.table[0].__iadd__(1))

    table = result_of(init, step, lambda task: task.table)
    assert (table[0].tolist(), table["new"].tolist()) == ([4, 4], [0, 0])
