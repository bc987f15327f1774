"""The checks for lost state cover every task, rare uses, heirs, and objects that tasks share with the driver."""

import re

import numpy as np
import pytest

import taskgraph as tg


def start(init, step, *, num_tasks=2, epochs=6, **options):
    class Node(tg.Task):
        def init(self, framework):
            init(self, framework)

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: step(self, epoch))

    job = tg.Job("lost", num_tasks, epochs=epochs, progress="off", strict=True, **options)
    job.set_task_builder(lambda task_id: Node())
    return job.start()


def zero(task, framework):
    task.x = 0


def test_every_task_is_checked():
    def step(task, epoch):
        task.x += task.ctx.task_id == 37

    with pytest.raises(tg.UsageError, match=r"self\.x of task 37 is carried"):
        start(zero, step, num_tasks=50)


def test_a_changed_attribute_is_watched_until_its_first_use():
    def step(task, epoch):
        if epoch % 500 == 0:
            task.x = min(task.x, -1)

    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried"):
        start(zero, step, epochs=501)


def test_scans_find_a_late_change_between_the_watched_epochs(monkeypatch):
    for name, value in {"TIME_SHARE": 1e-12, "SCAN_SHARE": 1e3, "SCAN_EVERY_S": 1e-9}.items():
        monkeypatch.setattr(f"taskgraph.graph.audit.audit.{name}", value)

    def step(task, epoch):
        task.x += (epoch, task.ctx.task_id) == (30, 19)

    with pytest.raises(tg.UsageError, match=r"self\.x of task 19 is carried"):
        start(zero, step, num_tasks=20, epochs=32)


def test_a_buffer_that_a_view_fills_with_the_same_values_again_is_no_finding():
    def init(task, framework):
        task.x = np.zeros(3)
        task.view = task.x[:]

    def step(task, epoch):
        task.view[:] = min(epoch + 1, 2)
        task.x.sum()

    assert start(init, step) == 0


def test_a_change_of_a_large_data_frame_is_found():
    pandas = pytest.importorskip("pandas")

    def init(task, framework):
        task.x = pandas.DataFrame({"a": np.zeros(3 << 20)})

    def step(task, epoch):
        task.x["a"] += 1

    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried"):
        start(init, step, num_tasks=1)


def test_two_tasks_may_protect_one_object_only_if_no_epoch_changes_it():
    shared = np.zeros(3)

    def init(task, framework):
        task.model = framework.protect("model", {"shared": shared, "own": np.zeros(3)})

    assert start(init, lambda task, epoch: task.model["own"].fill(epoch)) == 0
    with pytest.raises(tg.UsageError, match=r"model\['shared'\] is one object that tasks 0 and 1 both protect"):
        start(init, lambda task, epoch: task.model["shared"].fill(epoch))


TABLE, BUILT = np.ones((2, 3)), []


def test_a_second_init_that_changes_the_data_of_the_driver_is_a_finding():
    def init(task, framework):
        task.x = TABLE[framework.task_id]
        task.x /= 255
        task.w = framework.protect("w", np.random.random(3))

    with pytest.raises(tg.UsageError, match="TABLE is changed by init, which taskgraph called a second time"):
        start(init, lambda task, epoch: None)


def test_a_second_init_that_changes_no_data_of_its_task_only_warns(caplog):
    assert start(lambda task, framework: BUILT.append(np.random.random()), lambda task, epoch: None) == 0
    assert "BUILT is changed by init" in caplog.text


HEIRS = """
import os, sys, time, numpy as np, taskgraph as tg
os.chdir(sys.argv[1])
common, models = {"steps": 0}, [{"steps": 0} for _ in range(8)]

class Shard(tg.Task):
    def init(self, framework):
        self.id, self.best = framework.task_id, 0
        self.rows = np.load(f"{self.id}.npy").tolist()
        self.unread = self.rebuilt = os.getpid()
        self.model = framework.protect("model", common if self.id in (1, 5) else models[self.id])

    def became_primary(self):
        self.connect()

    def connect(self):
        self.rebuilt = os.getpid()

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.work)

    def work(self, ins, outs):
        time.sleep(0.002)
        self.model["steps"] += self.rebuilt > 0
        if (self.id, self.ctx.epoch) == (6, 0):
            self.best = 1
            self.ctx.on_commit(np.save, "7.npy", np.eye(1, 20_000, 12_346)[0])
        if self.ctx.epoch == 58:
            self.model["steps"] += self.best + sum(self.rows)

job = tg.Job("heirs", 8, epochs=60, protect_every=1)
job.set_task_builder(lambda task_id: Shard())
sys.exit(job.start())
"""


@pytest.fixture
def shards(tmp_path):
    for task in range(8):
        np.save(tmp_path / f"{task}.npy", np.zeros(20_000))
    return tmp_path


def test_an_heir_names_a_changed_file_and_what_the_dead_rank_had_changed(mpirun, shards):
    done = mpirun.run(HEIRS, ranks=2, ulfm=True, args=[shards], env={"TASKGRAPH_FAULTS": "kill rank=1 epoch=40"})
    assert done.status == 0, done
    found = dict(re.findall(r"NOT PROTECTED: (.*?) is (.*)", done.stderr))
    assert found.keys() == {"self.rows of task 7", "self.best of task 6", "common", "model"}, done
    assert f"{shards}/7.npy changed" in found["self.rows of task 7"]
    assert "of time lost. The result may be wrong" in done.stderr
    assert found["common"].startswith("an object of the driver that tasks 1 and 5 both protect")


COUNTS_IN_A_DEFAULT = """
import taskgraph as tg

def count(seen=[]):
    seen.append(1)

class Counter(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: count())

job = tg.Job("counter", num_tasks=2, epochs=30)
job.set_task_builder(lambda task_id: Counter())
raise SystemExit(job.start())
"""


@pytest.mark.soak
def test_the_last_line_after_a_recovery_names_what_is_possibly_not_protected(mpirun):
    done = mpirun.run(COUNTS_IN_A_DEFAULT, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=0 epoch=20"})
    assert done.status == 0, done
    assert "of time lost. The result may be wrong if it depends on count.__defaults__, which" in done.stderr, done


@pytest.mark.soak
def test_a_survivor_is_scanned_at_a_recovery(mpirun, shards):
    without_scans = "import taskgraph.graph.audit.audit as audit; audit.SCAN_SHARE = audit.TIME_SHARE = 1e-12"
    program = without_scans + HEIRS.replace("== (6, 0)", "== (2, 30)")
    done = mpirun.run(program, ranks=2, ulfm=True, args=[shards], env={"TASKGRAPH_FAULTS": "kill rank=1 epoch=40"})
    assert "NOT PROTECTED: self.best of task 2 is carried" in done.stderr, done
