"""Replicated state behaves as if each task had its own copy, wherever the tasks run."""

import random
import re
import threading
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.cluster import KMeans

import taskgraph as tg
from tests.helpers.jobs import get_into, on_any_ranks, put

PROGRAM = Path(__file__).parents[1] / "programs" / "replicated.py"


def in_place(w, total):
    w -= 0 if total is None else 0.1 * total


def replacing(w, total):
    return w - (0 if total is None else 0.1 * total)


class Learner(tg.Task):
    """Makes two steps in each epoch, and records what it reads before and after them."""

    def __init__(self, group, delay, descend):
        self.group, self.delay, self.descend = group, delay, descend

    def init(self, framework):
        self.seen = framework.protect("seen", [], copy=False)
        if self.descend is None:
            self.w = framework.protect("w", np.ones(3))
        else:
            self.w = framework.replicated("w", partial(np.ones, 3), among=self.group)

    def set_epoch(self, ctx, epoch):
        for step in range(2):
            total = ctx.allreduce(step, among=self.group, delay=self.delay)
            ctx.compose(lambda ins, outs: outs[0].put(self.w * ctx.rng.random(3)), outs=total)
            if self.descend is None:
                ctx.compose(lambda ins, outs: in_place(self.w, ins[0].get()), ins=total)
            else:
                ctx.update(self.descend, "w", total)
            ctx.compose(lambda ins, outs: self.seen.append(self.w.tolist()))

    def exit(self):
        return self.seen


def results(build, tasks, ranks=1, epochs=4, **options):
    job = tg.Job("replicated", tasks, epochs=epochs, progress="off", strict=True, **options)
    job.set_task_builder(build)
    assert (job.start() if ranks == 1 else tg.testing.run(job, ranks=ranks)) == 0
    return job.results


def learned(colors, delay, descend, **options):
    groups = [[task for task, other in enumerate(colors) if other == color] for color in colors]
    return results(lambda task: Learner(groups[task], delay, descend), len(colors), **options)


@settings(max_examples=15, deadline=None)
@given(
    st.lists(st.tuples(st.booleans(), st.integers(0, 2)), min_size=1, max_size=6),
    st.integers(0, 2),
    st.sampled_from([in_place, replacing]),
)
def test_the_result_is_that_of_own_copies_on_any_placement(tasks, delay, descend):
    colors, places = zip(*tasks, strict=True)
    found = learned(colors, delay, descend, ranks=3, place=lambda task, ranks: places[task])
    assert found == learned(colors, delay, None)


@pytest.mark.slow
@pytest.mark.parametrize("descend", [in_place, replacing])
def test_it_survives_a_restore_and_a_resume(descend, tmp_path, caplog):
    right = learned([0, 1, 0], 1, None)
    assert learned([0, 1, 0], 1, descend, rehearse=True) == right
    learned([0, 1, 0], 1, descend, epochs=2, checkpoint=tmp_path)
    assert tg.load_checkpoint(tmp_path)[2]["w"].tolist() == right[2][3]
    assert learned([0, 1, 0], 1, descend, checkpoint=tmp_path) == right
    assert "began with other values" not in caplog.text


class Scripted(tg.Task):
    def __init__(self, compose, build=lambda: np.zeros(2)):
        self.compose, self.build = compose, build

    def init(self, framework):
        if self.build is not None:
            self.w = framework.replicated("w", self.build)

    def set_epoch(self, ctx, epoch):
        self.compose(self, ctx)

    def exit(self):
        return self.w


def count(w):
    w += 1


def test_a_process_builds_one_object_and_updates_it_once():
    tasks = [Scripted(lambda task, ctx: ctx.update(count, "w")) for _ in range(70)]
    assert results(tasks.__getitem__, 70)[69].tolist() == [4, 4]
    assert all(task.w is tasks[0].w for task in tasks)


def test_random_numbers_depend_on_the_seed_and_not_on_the_task():
    def shake(w, rng):
        w += rng.random() + random.random()

    def shaken(**options):
        build = partial(
            Scripted, lambda task, ctx: ctx.update(shake, "w", rng=True), lambda: np.full(2, random.random())
        )
        return {tuple(w) for w in results(lambda task: build(), 3, random_streams=True, **options)}

    assert shaken(ranks=3) == shaken() != shaken(seed=1)


def test_an_update_replaces_the_arrays_of_jax():
    jax = pytest.importorskip("jax")

    def compose(task, ctx):
        ctx.compose(lambda ins, outs: outs[0].put(task.w), outs=ctx.allreduce("sum"))
        ctx.update(lambda w, total: jax.tree.map(jax.numpy.add, w, total), "w", ctx.allreduce("sum"))

    for options in {"ranks": 2}, {"rehearse": True}:
        found = results(lambda task: Scripted(compose, lambda: {"a": jax.numpy.ones(2000)}), 2, **options)
        assert found[1]["a"].tolist() == [3**4] * 2000


def test_the_bookkeeping_of_a_library_may_differ_between_replicas():
    def build():
        return np.zeros(2), KMeans(verbose=threading.get_ident())

    found = results(lambda task: Scripted(lambda task, ctx: ctx.update(lambda w: count(w[0]), "w"), build), 2, ranks=2)
    assert [w.tolist() for w, _ in found] == [[4, 4], [4, 4]]


def cycle(task, ctx):
    ctx.compose(put(1), outs=ctx.allreduce("x"))
    if ctx.task_id:
        ctx.compose(get_into([]), ins=ctx.inbound(0, "late"))
    ctx.update(in_place, "w", ctx.allreduce("x"))
    if not ctx.task_id:
        ctx.compose(put(1), outs=ctx.outbound(1, "late"))


def cycle_without_inputs(task, ctx):
    if ctx.task_id:
        ctx.compose(get_into([]), ins=ctx.inbound(0, "late"))
    ctx.update(count, "w")
    if not ctx.task_id:
        ctx.compose(put(1), outs=ctx.outbound(1, "late"))


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize(
    ("compose", "message"),
    [
        (cycle, "in a cycle: .* update 0 of 'w'"),
        (cycle_without_inputs, "only some tasks receive values of this epoch before the update"),
        (lambda task, ctx: ctx.task_id or ctx.update(count, "w"), "task 1 has none: all tasks of a group must"),
        (lambda task, ctx: ctx.update(np.copy if ctx.task_id else count, "w"), r"count\(\), but task 1 has .* copy"),
        (lambda task, ctx: ctx.update(in_place, "w", ctx.scatter("x")), "scatter .* may differ between tasks"),
        (lambda task, ctx: ctx.update(lambda w: w + ctx.task_id, "w"), "refers to a task or its context"),
        (lambda task, ctx: ctx.update(count, "v"), "no replicated state named 'v'; it has 'w'"),
        (lambda task, ctx: ctx.update(len, "w"), "returned a int"),
        (lambda task, ctx: ctx.compose(lambda ins, outs: count(task.w)), "w is .* changed outside ctx.update"),
    ],
)
def test_a_broken_rule_gets_the_same_error_on_every_placement(compose, message, ranks):
    with pytest.raises(tg.TaskgraphError, match=message):
        results(lambda task: Scripted(compose), 2, ranks)


@on_any_ranks
def test_each_task_of_the_group_must_ask_for_the_object(ranks):
    def idle(task, ctx):
        ctx.compose(lambda ins, outs: None)

    with pytest.raises(tg.UsageError, match="'w' of tasks 0 to 1 is missing in task 1"):
        results(lambda task: Scripted(idle, None) if task else Scripted(idle), 2, ranks)


@pytest.mark.soak
def test_a_flipped_bit_is_named_and_undone(mpirun):
    done = mpirun.run(PROGRAM, ranks=3, args=["--flip", "once"], ulfm=True)
    assert (done.status, done.stdout) == (0, "right\n"), done
    assert re.search(r"model\['w'\] of rank 1 on host \S+ differs from that of the other 2 ranks", done.stderr), done


def test_replicas_that_disagree_again_end_the_job_and_reach_no_checkpoint(mpirun, tmp_path):
    env = {"TASKGRAPH_CHECKPOINT": str(tmp_path), "TASKGRAPH_PROTECT_EVERY": "10"}
    done = mpirun.run(PROGRAM, ranks=2, args=["--flip", "always"], env=env)
    assert done.status == 1, done
    assert re.search("no majority .* Likely causes", done.stderr)
    assert tg.load_checkpoint(tmp_path).epoch <= 30


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"FAULTS": "kill-host host=1 epoch=25", "BACKUPS": "1", "RANKS_PER_HOST": "1", "LOOKAHEAD": "8"}, "over"),
        ({"FAULTS": "kill rank=0 epoch=25"}, "takes over"),
        ({"BALANCE": "1"}, "move"),
    ],
)
def test_tasks_find_the_state_in_their_new_process(mpirun, options, said):
    env = {f"TASKGRAPH_{name}": value for name, value in options.items()}
    done = mpirun.run(PROGRAM, ranks=3, args=["--slow"] * (said == "move"), env=env, ulfm=True)
    assert (done.status, done.stdout) == (0, "right\n"), done
    assert said in done.stderr


OF_DRIVER = """
import sys, numpy as np, taskgraph as tg

model = [{"weights": np.zeros(3)} for _ in range(3)]

def step(layers):
    for layer in layers:
        layer["weights"] += layer.setdefault("moment", np.ones(3))

class Node(tg.Task):
    def init(self, framework):
        self.weights = [layer["weights"] for layer in framework.replicated("model", lambda: model)]
        self.history = framework.replicated("history", lambda: np.empty(500))

    def set_epoch(self, ctx, epoch):
        ctx.update(step, "model")

    def exit(self):
        return float(self.weights[1][0])

job = tg.Job("of-driver", 2, epochs=20, strict=True)
job.set_task_builder(lambda task_id: Node())
status = job.start()
if job.is_main:
    print(job.results)
sys.exit(status)
"""


@pytest.mark.soak
@pytest.mark.parametrize("every", ["50", "1"], ids=["back to the start", "back to a snapshot"])
def test_a_strict_job_replicates_an_object_of_the_driver_and_survives_a_kill(mpirun, every):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=10", "TASKGRAPH_PROTECT_EVERY": every}
    done = mpirun.run(OF_DRIVER, ranks=2, ulfm=True, env=env)
    assert (done.status, done.stdout) == (0, "[20.0, 20.0]\n"), done
