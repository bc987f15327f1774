"""Plain warnings about values that a failure, the placement or the pace of snapshots would change."""

import re
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.graph.audit.driver_data import _digests_of


class Decaying(tg.Task):
    def init(self, framework):
        self.u, self.fixed = framework.protect("u", np.ones(4)), framework.protect("fixed", np.ones(4))
        self.state = framework.protect("state", {"rate": 0.5, "count": 0})
        self.time, self.times = framework.protect("time", 0.0), framework.protect("times", [], copy=False)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.act()
        self.u *= 0.5
        self.time += 1
        self.state["count"] += 1

    def energy(self):
        return self.u @ self.u


@pytest.fixture
def warnings_of(caplog):
    """Run a strict job whose tasks have some further members, and return its warnings."""

    def run(members, **options):
        cls = type("Node", (Decaying,), members)
        job = tg.Job("hazards", 2, epochs=12, strict=1, progress="off", **options)
        job.set_task_builder(lambda task_id: cls())
        assert job.start() == 0
        return caplog.messages

    return run


@pytest.mark.parametrize(
    ("compute", "source"),
    [
        (lambda self: self.energy(), "self.u"),
        (lambda self: [self.u[at] for at in range(2)], "self.u"),
        (lambda self: self.state["count"], "self.state"),
        (lambda self: self.fixed.sum(), None),
        (lambda self: 2 * self.state["rate"], None),
        (lambda self: (len(self.u), self.u.shape, np.zeros_like(self.u)), None),
        (lambda self: self.u[1:], None),
    ],
)
def test_a_cached_property_is_named_if_what_it_reads_changes(warnings_of, compute, source):
    found = warnings_of({"first": cached_property(compute), "act": lambda self: self.first})
    assert [text.partition(", which")[0] for text in found] == [
        f"self.first of task 0 is a cached_property that is computed from {source}"
    ] * bool(source)


DEFERRED = """
    import sys
    import numpy as np
    import taskgraph as tg

    def of_task(task):
        return task.u.sum()

    class Node(tg.Task):
        def init(self, framework):
            self.u, self.fixed = framework.protect("u", np.ones(4)), framework.protect("fixed", np.ones(4))

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.u.fill(epoch))
            ctx.on_commit(self.method)
            ctx.on_commit(lambda: self.u.sum())
            ctx.on_commit(of_task, self)
            ctx.on_commit(self.of_constant)
            ctx.on_commit(self.of_argument, self.u)
            if epoch == 11:
                ctx.on_commit(self.in_the_end)

        def method(self):
            return self.u.sum()

        def of_constant(self):
            return self.fixed.sum(), self.u.shape

        def of_argument(self, u):
            return u.sum()

        def in_the_end(self):
            return self.u.sum()

    job = tg.Job("deferred", 1, epochs=12, protect_every=int(sys.argv[1]), strict=1, progress="off")
    job.set_task_builder(lambda task_id: Node())
    sys.exit(job.start())
"""


@pytest.mark.parametrize(
    ("every", "named"), [(4, {"Node.method", "Node.set_epoch.<locals>.<lambda>", "of_task"}), (1, set())]
)
def test_a_deferred_call_is_named_if_it_reads_a_later_epoch(mpirun, every, named):
    done = mpirun.run(DEFERRED, ranks=1, args=[every])
    assert (done.status, set(re.findall(r"on_commit\((\S+)\) of task 0 reads self.u,", done.stderr))) == (0, named), (
        done
    )
    assert done.stderr.count("which epochs change") == len(named)


@pytest.mark.parametrize(
    ("item", "is_named"),
    [(lambda time: time, True), (lambda time: {"time": time}, True), (lambda time: time.item(), False)],
)
def test_a_list_that_holds_a_protected_number_is_named(warnings_of, item, is_named):
    found = warnings_of({"act": lambda self: self.times.append(item(self.time))})
    assert [bool(re.match(r"self.times\[0\]\S* of task 0 is self.time itself", text)) for text in found] == [
        True
    ] * is_named


def test_unless_the_number_never_changes(warnings_of):
    def init(self, framework):
        Decaying.init(self, framework)
        self.dt = framework.protect("dt", 0.1)

    assert warnings_of({"init": init, "act": lambda self: self.times.append(self.dt)}) == []


DRIVER = """
    from pathlib import Path
    import os, socket, sys, tempfile, time
    import numpy as np
    import taskgraph as tg

    {}

    class Node(tg.Task):
        def init(self, framework):
            self.count = framework.protect("count", np.zeros(1))
            CACHE[framework.task_id] = 1

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: DATA)

    CACHE = {{}}
    job = tg.Job("driver", 3, epochs=3, strict=1, progress="off")
    job.set_task_builder(lambda task_id: Node())
    sys.exit(job.start())
"""


SHUFFLED = "[Path(f'data/{number}') for number in np.random.default_rng().permutation(50)]"


@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("DATA = np.random.default_rng().permutation(100)", True),
        ("DATA = np.random.default_rng(0).permutation(100), time.time(), os.getpid(), f'{os.getpid()}'", False),
        (f"DATA = {SHUFFLED}", True),
        pytest.param(f"DATA = dict(enumerate({SHUFFLED}))", True, marks=pytest.mark.soak),
        pytest.param(f"DATA = [{{'file': str(path)}} for path in {SHUFFLED}]", True, marks=pytest.mark.soak),
        ("from mpi4py import MPI; DATA = np.arange(MPI.COMM_WORLD.rank)", False),
    ],
)
def test_data_of_the_driver_is_named_if_it_differs_between_ranks_by_accident(mpirun, line, is_named):
    done = mpirun.run(DRIVER.format(line), ranks=3)
    named = [text.partition(", and")[0] for text in done.stderr.splitlines() if "differs" in text]
    assert (done.status, named) == (0, ["taskgraph: DATA differs between the ranks"] * is_named), done


@pytest.mark.parametrize(
    "collect",
    [
        list,
        tuple,
        lambda paths: list(map(str, paths)),
        lambda paths: dict(enumerate(paths)),
        lambda paths: dict.fromkeys(paths, 1),
        lambda paths: {"train": paths[:2], "test": paths[2:]},
        lambda paths: [SimpleNamespace(file=str(path), weight=1) for path in paths],
        np.array,
    ],
)
def test_the_order_of_paths_is_data_but_the_directory_of_a_process_is_not(collect):
    def digest(directory, names):
        return _digests_of({"files": collect([Path(directory, name) for name in names]), "out": Path(directory)})

    assert digest("/scratch/1", "abcd") == digest("/scratch/2", "abcd") != digest("/scratch/1", "abdc")


def test_a_seed_is_not_called_useless_if_init_seeds_again_and_draws(warnings_of):
    def init(self, framework):
        Decaying.init(self, framework)
        np.random.seed(5 + framework.task_id)
        self.u[:] = np.random.rand()

    np.random.seed(5)
    assert warnings_of({"init": init, "act": lambda self: None}, random_streams=True) == []
