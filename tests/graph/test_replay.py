"""One task runs again, alone, with the bits of the real run."""

import os
import random
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
import taskgraph.testing
from taskgraph.core.protocol.numerics import Library, Numerics
from taskgraph.core.tasks.canonical import digest
from taskgraph.graph.replay.file import TaskReplay
from taskgraph.graph.replay.player import Player

TASKS, EPOCHS = 4, 8
KINDS = ("channel", "allreduce", "reduce", "broadcast", "allgather", "gather", "scatter", "reduce_scatter", "exchange")


def add_noise(model, total, rng):
    model += np.sin(total) + rng.random()


class Node(tg.Task):
    """A task of a random graph that changes in each epoch. It gives its state to `note` after each."""

    def __init__(self, seed, note):
        self.seed, self.note = seed, note

    def init(self, framework):
        self.x = framework.protect("x", np.zeros(3 if self.seed % 2 else 3000))
        self.state = framework.protect("state", {"digest": "0"})
        self.model = framework.replicated("model", lambda: np.zeros(1))

    def links(self, epoch):
        rng = random.Random(f"{self.seed} {max(epoch, 0)}")
        for tag in range(rng.randint(0, 6)):
            yield rng.choice(KINDS), tag, rng.choice([0, 0, 1, 2]), rng.sample(range(TASKS), rng.randint(2, TASKS))

    def end(self, kind, tag, delay, group, *, sends):
        ctx, root = self.ctx, group[0]
        if kind == "channel":
            make, own, other = (ctx.outbound, *group[:2]) if sends else (ctx.inbound, *group[1::-1])
            return make(other, tag, delay=delay) if ctx.task_id == own else None
        from_root, to_root = kind in ("broadcast", "scatter"), kind in ("reduce", "gather")
        if ctx.task_id not in ([root] if (from_root if sends else to_root) else group):
            return None
        rooted = {"root": root} if from_root or to_root else {}
        return getattr(ctx, kind)(tag, among=sorted(group), delay=delay, **rooted)

    def set_epoch(self, ctx, epoch):
        for kind, tag, delay, group in self.links(epoch):
            if end := self.end(kind, tag, delay, group, sends=True):
                ctx.compose(partial(self.give, kind, group), outs=end)
        total = ctx.allreduce("total")
        ctx.compose(lambda ins, outs: outs[0].put(self.x[0]), outs=total)
        ctx.update(add_noise, "model", total, rng=True)
        due = [link for delay in range(3) for link in self.links(epoch - delay) if link[2] == delay]
        ctx.compose(self.take, ins=[end for link in due if (end := self.end(*link, sends=False))])

    def give(self, kind, group, ins, outs):
        each = {task: self.x + self.ctx.rng.random() for task in group}
        outs[0].put(each if kind == "exchange" else list(each.values()) if "scatter" in kind else each[group[0]])

    def take(self, ins, outs):
        self.state["digest"] = digest([self.state, *(end.get(copy=end.tag % 2) for end in ins)])
        self.x += self.model * self.ctx.rng.random(len(self.x)) + int(self.state["digest"][:2], 16)
        self.note((self.ctx.task_id, self.ctx.epoch), digest([self.x, self.state, self.model]))


def job_of(build, **options):
    job = tg.Job("graph", TASKS, epochs=EPOCHS, **options)
    job.set_task_builder(build)
    return job


def record(build, directory, wanted, ranks=1):
    assert tg.testing.run(job_of(build, checkpoint=directory, replay=wanted), ranks) == 0
    (path,) = Path(directory).glob("graph/*.replay")
    return str(path)


def play(build, replay):
    player = Player(job_of(build)._program(), replay)
    player.run()
    return "\n".join(player.report())


@pytest.mark.soak
@settings(max_examples=30)
@given(st.integers(0), st.integers(0, TASKS - 1), st.integers(0, EPOCHS - 1), st.integers(1, 3), st.integers(1, 3))
def test_the_replay_of_any_task_and_epoch_of_a_random_graph_has_the_real_bits(seed, task, first, count, ranks):
    real, replayed, epochs = {}, {}, range(first, first + count)
    assert tg.testing.run(job_of(lambda _: Node(seed, real.__setitem__))) == 0
    with tempfile.TemporaryDirectory() as directory:
        replay = TaskReplay.read(record(lambda _: Node(seed, lambda *_: None), directory, (task, epochs), ranks))
    assert "the same bits" in play(lambda _: Node(seed, replayed.__setitem__), replay)
    assert replayed == {(task, epoch): real[task, epoch] for epoch in epochs if epoch < EPOCHS}


class Ring(tg.Task):
    def __init__(self, task_id, error=0.0, size=2, tag="b"):
        self.edit, self.size, self.tag = tg.scratch({"error": error}), size, tag  # like a literal in the code

    def init(self, framework):
        self.x = framework.protect("x", np.ones(self.size))

    def set_epoch(self, ctx, epoch):
        a, b = (ctx.outbound((ctx.task_id + 1) % TASKS, tag) for tag in "ab")
        ctx.compose(lambda ins, outs: (a.put(self.x), b.put([self.x + self.edit["error"] * (epoch > 2)])), outs=[a, b])
        ctx.compose(lambda ins, outs: None, [ctx.inbound((ctx.task_id - 1) % TASKS, tag) for tag in ("a", self.tag)])


@pytest.fixture
def path(tmp_path):
    return record(Ring, tmp_path, "1:2-4")


def test_the_first_channel_that_differs_is_named_with_the_libraries_that_differ(path):
    replay = TaskReplay.read(path)
    replay.index.numerics = Numerics(1, (Library("numpy", "1.0"),))
    report = play(partial(Ring, error=2**-52), replay)
    assert "the first difference from the real run is channel 1 -> 2 'b' in epoch 3" in report
    assert f"numpy has version 1.0 in the job, but {np.__version__} here" in report


def test_a_replay_that_succeeds_after_a_fix_lists_no_causes(path):
    replay = TaskReplay.read(path)
    replay.index.epochs[-1].error = "ValueError: a bug"
    report = play(Ring, replay)
    assert "did not raise the error" in report and "possible causes" not in report


def test_a_difference_within_a_protected_object_is_named(tmp_path):
    class Counter(Ring):
        def init(self, framework):
            self.state = framework.protect("state", {"sum": 0.0})

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.state.update(sum=epoch + self.edit["error"]))

    replay = TaskReplay.read(record(Counter, tmp_path, "1:2"))
    assert "is the protected value state['sum'] in epoch 2" in play(partial(Counter, error=1.0), replay)


@pytest.mark.parametrize(("edit", "message"), [({"size": 3}, "protect the same state"), ({"tag": "c"}, "0 -> 1 'c'")])
def test_an_edit_that_needs_what_was_not_recorded_is_refused(path, edit, message):
    with pytest.raises(tg.UsageError, match=message):
        play(partial(Ring, **edit), TaskReplay.read(path))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_a_file_of_another_user_needs_trust(path):
    os.chown(path, 54321, -1)
    with pytest.raises(tg.UsageError, match="add --trust"):
        TaskReplay.read(path)
    assert str(TaskReplay.read(path, trusting=True)) == "task 1 in epochs 2 to 4"


def test_a_value_with_a_delay_is_copied_as_in_the_job(tmp_path):
    class Reusing(Ring):
        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("total", delay=1)
            ctx.compose(
                self.give, [total, ctx.inbound(ctx.task_id, 0, delay=1)], [total, ctx.outbound(ctx.task_id, 0, delay=1)]
            )

        def give(self, ins, outs):
            gradient = np.ones(100_000)
            for end in outs:
                end.put(gradient, copy=False)
                gradient += 1

    assert "the same bits" in play(Reusing, TaskReplay.read(record(Reusing, tmp_path, "1:2-3")))


def test_a_damaged_file_is_refused(path):
    Path(path).write_bytes(Path(path).read_bytes().replace(np.ones(2).tobytes(), bytes(16)))
    with pytest.raises(tg.UsageError, match="is damaged"):
        TaskReplay.read(path)


def test_a_replay_is_written_to_a_url_and_read_from_there(tmp_path):
    url = f"memory://{tmp_path.name}"
    tg.testing.run(job_of(Ring, checkpoint=url, replay="0:1"))
    assert "the same bits" in play(Ring, TaskReplay.read(f"{url}/graph/task-0-epoch-1.replay"))


@pytest.mark.parametrize("wanted", ["4:1", "1:8", "1:3-2", "1:0-5000", "task 1", 3])
def test_a_request_for_what_the_job_lacks_is_refused(wanted):
    with pytest.raises(tg.UsageError, match=f"replay={wanted!r}"):
        job_of(Ring, replay=wanted)
