"""A graph that carries an unprotected value from epoch to epoch says so before any failure, and no other graph does."""

from __future__ import annotations

import logging
import pickle
import random
import re
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import pytest
import scipy.sparse
from scipy.interpolate import UnivariateSpline
from scipy.spatial import Delaunay, KDTree
from sklearn.linear_model import SGDRegressor
from sklearn.neighbors import KNeighborsRegressor

import taskgraph as tg
from taskgraph.graph.audit.audit import TIME_SHARE, next_look

SHARED = np.random.default_rng(0)


def job_with(first, step, *, setup=None, epochs=6, **options):
    """Return a job of two tasks whose attribute `x` is ``first()`` after `init`. Each epoch calls ``step(task)``."""

    class Node(tg.Task):
        def init(self, framework):
            self.w = framework.protect("w", np.ones(4))
            self.x = first()
            if setup is not None:
                setup(self, framework)

        def set_epoch(self, ctx, epoch):
            self.ctx, self.epoch = ctx, epoch
            ctx.compose(self.compute)

        def compute(self, ins, outs):
            self.w += 1
            step(self)

    job = tg.Job("audited", num_tasks=2, epochs=epochs, progress="off", **options)
    job.set_task_builder(lambda task_id: Node())
    return job


@pytest.fixture
def findings(caplog):
    """Return a function that runs such a job, and returns what it calls not protected."""

    def findings(*arguments, **options):
        caplog.clear()
        assert job_with(*arguments, **options).start() == 0
        assert "cannot tell" not in caplog.text
        return re.findall(r"NOT PROTECTED: (.*?) is ", caplog.text)

    return findings


def zeros():
    return np.zeros(4)


def rebinds(task):
    task.x = 0.9 * task.x + task.w


def adds_in_place(task):
    task.x += task.w


def adds_to_part(task):
    task.x[1:] += 1


def counts(task):
    task.x += 1


def counts_in_dict(task):
    task.x["calls"] = task.x.get("calls", 0) + 1


def counts_in_object(task):
    task.x.last = task.epoch
    task.x.calls += 1


def begins_in_first_epoch(task):
    if task.epoch == 0:
        task.x = 0
    task.x += 1


def scales_matrix(task):
    task.x.data *= 2


def accumulate(target, source):
    target += source


def overwrite(source, *, target):
    target[:] = source


def overwrite_first(target, source):
    target[:] = source + target[0]


class Layer:
    def __init__(self):
        self.weight, self.bias = zeros(), zeros()

    def load_weight(self, source):
        overwrite(source, target=self.weight)

    def load(self, source):
        self.load_weight(source)
        self.bias[:] = 0

    def learn(self):
        self.weight += 1
        self.bias += 1


CARRIED = [
    (zeros, lambda task: accumulate(task.x, task.w)),
    (zeros, lambda task: overwrite_first(task.x, task.w)),
    (zeros, lambda task: (overwrite(task.x, target=task.w), accumulate(task.x, 1))),
    (Layer, lambda task: (task.x.load_weight(task.w), task.x.learn())),
    (zeros, rebinds),
    (zeros, adds_in_place),
    (zeros, adds_to_part),
    (lambda: np.zeros(3 << 20), counts),
    (zeros, lambda task: np.add(task.x, task.w, out=task.x)),
    (int, counts),
    (dict, counts_in_dict),
    (list, lambda task: task.x.append(task.epoch)),
    (set, lambda task: task.x.add(task.epoch)),
    (lambda: SimpleNamespace(calls=0, last=0), counts_in_object),
    (lambda: None, begins_in_first_epoch),
    (lambda: (number for number in range(9)), lambda task: next(task.x)),
    (lambda: iter(range(9)), lambda task: next(task.x)),
    (lambda: [np.random.default_rng(0)], lambda task: task.x[0].random()),
    (lambda: scipy.sparse.eye(3, format="csr"), scales_matrix),
]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "step"), CARRIED)
def test_a_carried_value_of_any_type_is_named_once(findings, first, step):
    assert findings(first, step) == ["self.x of task 0"]


def assigns_first(task):
    task.x = task.w * 2
    task.w += task.x


def fills_first(task):
    task.x[: task.x.shape[0]] = task.epoch // 2 + 1
    task.w += task.x


def fills_under_another_name(task):
    buffer = task.x
    buffer[:] = task.w
    task.w += buffer


def writes_result_into_it(task):
    np.multiply(task.w, 2, out=task.x)
    task.w += task.x


def copies_into_it(task):
    np.copyto(task.x, task.w)
    task.w += task.x


def clears_first(task):
    task.x.clear()
    task.x.append(task.epoch)


def assigns_part_first(task):
    task.w *= task.x.rate
    task.x.last = task.epoch
    task.w += task.x.last


def empties_again(task):
    task.x.append(task.epoch)
    task.w += task.x.pop()


NOT_CARRIED = [
    (zeros, lambda task: (overwrite(task.w * 2, target=task.x), accumulate(task.x, 1))),
    (Layer, lambda task: (task.x.load(task.w), task.x.learn())),
    (zeros, assigns_first),
    (zeros, fills_first),
    (zeros, fills_under_another_name),
    (zeros, writes_result_into_it),
    (zeros, copies_into_it),
    (list, clears_first),
    (list, empties_again),
    (lambda: SimpleNamespace(rate=2, last=0), assigns_part_first),
    (lambda: tg.scratch([]), lambda task: task.x.append(task.epoch)),
    (lambda: scipy.sparse.eye(4, format="csr"), lambda task: (task.x @ task.w, task.x.has_canonical_format)),
    (zeros, lambda task: task.ctx.rng.random()),
]


@pytest.mark.parametrize(("first", "step"), NOT_CARRIED)
def test_what_each_epoch_overwrites_or_leaves_alone_is_no_finding(findings, first, step):
    assert findings(first, step) == []


def overwrite_if(is_wanted, target):
    if is_wanted:
        target[:] = 0
    target += 1


def test_what_the_code_cannot_decide_is_a_question_that_does_not_end_a_strict_job(caplog):
    assert job_with(zeros, lambda task: overwrite_if(task.epoch, task.x), strict=1).start() == 0
    (line,) = caplog.messages
    assert "does self.x of task 0 carry a value" in line and "TASKGRAPH_REHEARSE=1" in line


def test_a_pair_beside_another_protected_object_is_no_finding(findings):
    def setup(task, framework):
        np.random.seed(0)
        task.x, task.y = framework.protect("pair", ({"w": np.random.random(2)}, {"v": zeros()}))
        task.z = framework.protect("z", [], copy=False)

    assert findings(int, lambda task: task.z.append(task.x["w"] + task.y["v"][0]), setup=setup) == []


@pytest.mark.parametrize("draws_too", [False, True])
def test_the_draws_of_an_import_are_not_those_of_the_epoch(findings, tmp_path, monkeypatch, draws_too):
    name = f"draws_when_imported_{draws_too}"
    (tmp_path / f"{name}.py").write_text("import random; random.random()")
    monkeypatch.syspath_prepend(tmp_path)

    def step(task):
        __import__(name)
        if draws_too and task.epoch == 0:
            random.random()

    assert findings(int, step) == ["random"] * draws_too


def test_a_view_of_protected_memory_is_no_finding(findings):
    def setup(task, framework):
        task.state = framework.protect("state", {"u": zeros()})
        task.x = [task.w[1:], task.state["u"][1:]]

    def step(task):
        task.x[1] += task.x[0]

    assert findings(list, step, setup=setup) == []


@pytest.mark.parametrize(("first", "step"), [(zeros, adds_in_place), (lambda: [1], lambda task: task.x.append(1))])
def test_the_line_to_paste_protects_the_value(findings, first, step):
    with pytest.raises(tg.UsageError, match=r"NOT PROTECTED \(strict=True\): self\.x of task 0") as refused:
        job_with(first, step, strict=1).start()
    line = str(refused.value).splitlines()[1].strip()
    assert findings(first, step, setup=lambda self, framework: exec(line), strict=1) == []


def test_one_save_function_covers_only_what_it_saves(findings):
    def setup(task, framework):
        task.saved = [0]
        task.alias = {"of": task.saved}
        framework.protect("saved", save=lambda: pickle.dumps(vars(task)["saved"]), load=print)

    def step(task):
        task.alias["of"].append(task.saved[-1] + 1)
        task.x += 1

    assert findings(int, step, setup=setup) == ["self.x of task 0"]


def test_a_value_that_only_later_epochs_carry_is_found(findings, monkeypatch):
    monkeypatch.setattr("taskgraph.graph.audit.audit.TIME_SHARE", float("inf"))

    def step(task):
        if task.epoch > 20 and task.epoch % 2:
            task.x += 1

    assert findings(int, step, epochs=200) == ["self.x of task 0"]


def test_looks_become_rarer_and_keep_to_their_share_of_the_time():
    assert next_look(1000, running_s=1000, cost_s=0.001) == 1500
    assert next_look(1000, running_s=0.01, cost_s=0.001) * 1e-5 * TIME_SHARE >= 0.001


def test_a_result_that_only_exit_reads_is_named(caplog):
    class Logging(tg.Task):
        def init(self, framework):
            self.losses = {}

        def set_epoch(self, ctx, epoch):
            self.losses[epoch] = 0.5
            ctx.compose(lambda ins, outs: None)

        def exit(self):
            assert len(self.losses) == 3

    job = tg.Job("logging", num_tasks=1, epochs=3)
    job.set_task_builder(lambda task_id: Logging())
    before = dict(vars(Logging))
    assert job.start() == 0
    assert "NOT PROTECTED: self.losses of task 0" in caplog.text
    assert vars(Logging).keys() - {"__slotnames__"} == before.keys()  # the watch has left nothing in the class


@pytest.mark.parametrize(
    ("name", "draw"), [("np.random", np.random.random), ("random", random.random), ("SHARED", SHARED.random)]
)
def test_a_draw_from_a_generator_that_tasks_share_is_named(findings, name, draw):
    assert findings(int, lambda task: draw()) == [name]


@pytest.mark.parametrize("draw", [np.random.random, SHARED.random, lambda: np.random.default_rng().random()])
def test_an_init_that_draws_other_values_each_time_is_named(draw):
    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is different each time that init runs"):
        job_with(draw, lambda task: task.x, strict=1).start()


def test_an_init_may_draw_after_a_seed_or_into_protected_state_or_from_its_own_stream(findings):
    def seeded():
        np.random.seed(1)
        return np.random.random()

    def protected(task, framework):
        task.x = framework.protect("x", np.random.random(3))

    assert findings(seeded, lambda task: task.x) == []
    assert findings(int, lambda task: task.x, setup=protected) == []
    assert findings(np.random.random, lambda task: task.x, random_streams=1) == []


def test_the_second_init_leaves_the_generators_as_they_were():
    seen = []
    np.random.seed(3)
    assert job_with(np.random.random, lambda task: seen.append(task.x), epochs=1).start() == 0
    assert seen == np.random.RandomState(3).random(2).tolist()


POINTS = np.random.default_rng(0).random((50, 2))


@pytest.mark.parametrize(
    ("build", "use"),
    [
        (lambda: KDTree(POINTS), lambda task: task.x.query(POINTS)),
        (lambda: Delaunay(POINTS), lambda task: task.x.find_simplex(POINTS)),
        (lambda: UnivariateSpline(range(50), POINTS[:, 0]), lambda task: task.x(0.5)),
        (lambda: KNeighborsRegressor().fit(POINTS, range(50)), lambda task: task.x.predict(POINTS)),
        (lambda: np.empty(50), lambda task: task.x[:0].sum()),
    ],
    ids=["padding", "a cache", "a workspace", "counters", "np.empty"],
)
def test_a_constant_is_no_finding_whatever_else_its_library_keeps_in_it(findings, build, use):
    def first():
        np.random.random(50)  # makes the audit run init twice, and leaves other bytes in freed memory
        return build()

    assert findings(first, use, strict=1) == []


@pytest.mark.parametrize("count", [1, 1001])
def test_a_difference_inside_a_librarys_object_is_a_question_and_hides_none_beside_it(findings, caplog, count):
    def estimators():
        return [SGDRegressor(alpha=np.random.random())] * count

    assert findings(estimators, lambda task: task.x, strict=1) == []
    assert "does init always build the same self.x for task 0?" in caplog.text
    for data in np.array, scipy.sparse.csr_array:
        found = findings(lambda data=data: [*estimators(), data(np.random.random((2, 2)))], lambda task: task.x)
        assert found == ["self.x of task 0"]


def test_a_librarys_object_that_keeps_changing_is_named(findings):
    def accumulate_privately(task):
        task.x._total = getattr(task.x, "_total", 0) + task.w

    assert findings(SGDRegressor, lambda task: task.x.partial_fit(POINTS, range(50)), random_streams=1)
    assert findings(lambda: Delaunay(POINTS), accumulate_privately) == ["self.x of task 0"]


class Slotted(tg.Task):
    __slots__ = ("buffer", "steps")

    def init(self, framework):
        self.steps, self.buffer = 0, np.zeros(2)

    def set_epoch(self, ctx, epoch):
        self.steps += 1
        self.buffer[:] = epoch
        ctx.compose(lambda ins, outs: None)


STEPS, HISTORY, WRITTEN, BUFFER, WEIGHTS = 0, [], [], tg.scratch(np.zeros(2)), {}
LOG = logging.getLogger(__name__)


def count_step():
    global STEPS
    STEPS += 1


class Sharing(tg.Task):
    losses: ClassVar = []

    def init(self, framework):
        self.id = framework.task_id
        WEIGHTS[self.id] = framework.protect("w", np.zeros(2))

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: HISTORY.append(epoch))
        ctx.on_commit(self.write, epoch)
        self.losses.append(0.5)
        count_step()
        BUFFER[:] = epoch
        WEIGHTS[self.id][:] += 1
        LOG.debug("epoch %d", epoch)

    def write(self, epoch):
        WRITTEN.append(epoch)


@pytest.mark.parametrize(
    ("cls", "named"), [(Slotted, ["self.steps of task 0"]), (Sharing, ["HISTORY", "STEPS", "Sharing.losses"])]
)
def test_state_in_slots_classes_and_global_variables_is_named(caplog, cls, named):
    job = tg.Job("elsewhere", num_tasks=2, epochs=6)
    job.set_task_builder(lambda task_id: cls())
    before = dict(vars(cls))
    assert job.start() == 0
    assert sorted(re.findall(r"NOT PROTECTED: (.*?) is ", caplog.text)) == named
    assert {name: vars(cls)[name] for name in before} == before


BY_PROCESS = """
import os, sys, time, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.offset, self.unused, self.same = os.getpid(), os.getpid(), np.arange(framework.task_id + 1)
        self.total = framework.protect("total", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.add)

    def add(self, ins, outs):
        self.total += self.offset + self.same.sum()
        time.sleep(0.01)

job = tg.Job("by-process", 2, epochs=5000, strict=1)
job.set_task_builder(lambda task_id: Node())
sys.exit(job.start())
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    "env",
    [{"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_RANKS_PER_HOST": "1"}, {"TASKGRAPH_FAULTS": "kill rank=1 epoch=50"}],
    ids=["by a backup", "after a failure"],
)
def test_an_init_that_depends_on_the_process_is_named(mpirun, env):
    done = mpirun.run(BY_PROCESS, ranks=2, ulfm=True, env=env)
    assert done.status == 1, done
    assert re.search(r"strict=True\): self\.offset of task \d is different in two processes", done.stderr), done


FORGETFUL = """
import sys, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.id, self.steps = framework.task_id, 0

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.steps += self.id

job = tg.Job("forgetful", 2, epochs=50)
job.set_task_builder(lambda task_id: Node())
sys.exit(job.start())
"""


@pytest.mark.soak
def test_a_finding_on_one_rank_ends_a_strict_job_on_all(mpirun):
    done = mpirun.run(FORGETFUL, ranks=2, env={"TASKGRAPH_STRICT": "1"})
    assert done.status == 1, done
    assert done.stderr.count("NOT PROTECTED (strict=True): self.steps of task 1 is carried") == 1, done


@pytest.mark.soak
def test_the_record_has_the_findings_of_each_rank(mpirun, tmp_path):
    done = mpirun.run(FORGETFUL, ranks=2, env={"TASKGRAPH_RECORD": str(tmp_path / "run.json")})
    assert done.status == 0, done
    assert "self.steps of task 1 is carried" in (tmp_path / "run.json").read_text()


@pytest.mark.parametrize("mode", ["w", "ab"])
def test_a_file_that_epochs_write_to_is_named_with_on_commit(tmp_path, caplog, mode):
    with open(tmp_path / "log", mode) as log:
        line = b"loss\n" if "b" in mode else "loss\n"
        assert job_with(lambda: log, lambda task: task.x.write(line)).start() == 0
    assert re.search(r"NOT PROTECTED: self.x of task 0 is a file .*\s+Write with ctx.on_commit", caplog.text)


def test_a_file_that_is_scratch_or_not_written_is_not_named(tmp_path, findings):
    with open(tmp_path / "unused", "w") as unused, open(tmp_path / "log", "w") as log:
        assert findings(lambda: unused, lambda task: task.x.name) == []
        assert findings(lambda: tg.scratch(log), lambda task: task.x.write("loss\n")) == []
