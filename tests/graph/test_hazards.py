"""Plain warnings about values that a failure, the placement or the pace of snapshots would change."""

import re
from contextlib import nullcontext, suppress
from operator import getitem
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.graph.audit.audit import TIME_SHARE, next_look
from taskgraph.graph.audit.driver_data import _digests_of, _is_certain
from tests.helpers.graph_programs import EPOCHS, Program, killed


class Decaying(tg.Task):
    def init(self, framework):
        self.u = np.ones(4)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.act()
        self.u *= 0.5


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


DEFERRED = """
    import sys
    import numpy as np
    import taskgraph as tg

    def of_task(task):
        return task.u.sum()

    class Node(tg.Task):
        def init(self, framework):
            self.u, self.fixed = np.ones(4), np.ones(4)
            if sys.argv[2] == "protected":
                self.u, self.fixed = framework.protect("u", self.u), framework.protect("fixed", self.fixed)

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.u.fill(epoch))
            ctx.on_commit(self.method)
            ctx.on_commit(lambda: self.u.sum())
            ctx.on_commit(of_task, self)
            ctx.on_commit(self.of_constant)
            ctx.on_commit(self.of_argument, self.u)
            ctx.on_commit(self.of_either, self.u)
            if epoch == 11:
                ctx.on_commit(self.in_the_end)

        def method(self):
            return self.u.sum()

        def of_constant(self):
            return self.fixed.sum(), self.u.shape

        def of_argument(self, u):
            return u.sum()

        def of_either(self, u=None):
            return self.u if u is None else u

        def in_the_end(self):
            return self.u.sum()

    job = tg.Job("deferred", 1, epochs=12, protect_every=int(sys.argv[1]), strict=0, progress="off")
    job.set_task_builder(lambda task_id: Node())
    sys.exit(job.start())
"""
LATE_READERS = {"Node.method", "Node.set_epoch.<locals>.<lambda>", "of_task"}


@pytest.mark.parametrize(
    ("every", "how", "named"), [(4, "plain", LATE_READERS), (4, "protected", LATE_READERS), (1, "plain", set())]
)
def test_a_deferred_call_is_named_if_it_reads_a_later_epoch(mpirun, every, how, named):
    done = mpirun.run(DEFERRED, ranks=1, args=[every, how])
    assert (done.status, set(re.findall(r"on_commit\((\S+)\) of task 0 reads self.u,", done.stderr))) == (0, named), (
        done
    )
    assert done.stderr.count("which epochs change") == len(named)


class Reporting(tg.Task):
    def init(self, framework):
        self.u, self.losses, self.table, self.grid = np.zeros(4), [], np.zeros(12), None

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)
        ctx.on_commit(self.report, epoch)

    def step(self, ins, outs):
        self.u += 1
        self.losses.append(0.5)
        self.table[self.ctx.epoch], self.grid = 1, np.arange(4)


def catches_the_error(self, epoch):
    with suppress(tg.UsageError):
        return self.u.sum()


@pytest.mark.parametrize(
    ("report", "fails"),
    [
        (lambda self, epoch: self.u[1:-1], True),
        (lambda self, epoch: self.losses[-1], True),
        (catches_the_error, True),
        (lambda self, epoch: self.losses[epoch], False),
        (lambda self, epoch: self.table[: epoch + 1], False),
        (lambda self, epoch: getitem(self.losses, epoch), False),
        (lambda self, epoch: self.grid.sum(), False),
    ],
)
def test_a_late_read_ends_the_job_unless_the_value_may_be_that_of_its_epoch(report, fails):
    report.__name__ = "report"
    cls = type("Node", (Reporting,), {"report": report})
    job = tg.Job("late", 2, epochs=12, protect_every=4, progress="off")
    job.set_task_builder(lambda task_id: cls())
    with pytest.raises(tg.UsageError, match="which epochs change") if fails else nullcontext():
        assert tg.testing.run(job, ranks=2) == 0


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
        ("DATA = {word: number for number, word in enumerate({f'word {i}' for i in range(50)})}", True),
        ("from mpi4py import MPI; DATA = np.arange(MPI.COMM_WORLD.rank)", False),
        pytest.param("DATA = os.environ", False, marks=pytest.mark.soak),
    ],
)
def test_data_of_the_driver_is_named_if_it_differs_between_ranks_by_accident(mpirun, line, is_named):
    done = mpirun.run(DRIVER.format(line), ranks=2)
    assert (done.status, "differs between" in done.stderr) == (is_named, is_named), done
    assert ("NOT PROTECTED: DATA differs between the ranks" in done.stderr) == is_named, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("value", ["np.full(50, 1 + os.getpid() * 1e-15)", "time.time() + 3600"])
def test_data_that_rounding_or_a_clock_may_have_made_differ_is_only_a_doubt(mpirun, value):
    done = mpirun.run(DRIVER.format(f"DATA = {value}"), ranks=2)
    assert (done.status, "taskgraph: DATA differs between the ranks" in done.stderr) == (0, True), done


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
        found = _digests_of({"files": collect([Path(directory, name) for name in names]), "out": Path(directory)})
        return found["files"].whole, found["out"].whole, found["files"].exact

    assert digest("/scratch/1", "abcd") == digest("/scratch/2", "abcd") != digest("/scratch/1", "abdc")


@pytest.mark.parametrize("count", [2, 40, 2000])
@pytest.mark.parametrize("value", [int, float, lambda number: number + 2])
@pytest.mark.parametrize("hold", [dict, lambda table: [1, {"index": table}], lambda table: SimpleNamespace(ids=table)])
def test_words_in_another_order_are_other_data_only_if_they_have_other_numbers(count, value, hold):
    words = [f"word {number}" for number in range(count)]

    def digests(pairs):
        return _digests_of({"index": hold({word: value(number) for number, word in pairs})})["index"]

    usual = digests(enumerate(words))
    assert _is_certain(usual, digests(enumerate(reversed(words))))
    assert not _is_certain(usual, digests(reversed(list(enumerate(words)))))


def test_so_are_their_vectors_but_a_port_among_the_settings_is_not():
    def digests(table):
        return _digests_of({"table": table})["table"]

    vectors = np.eye(3)
    assert _is_certain(digests(dict(zip("abc", vectors, strict=True))), digests(dict(zip("cab", vectors, strict=True))))
    assert not _is_certain(digests({"size": 3, "port": 4001}), digests({"size": 3, "port": 4002}))


def test_a_seed_is_not_called_useless_if_init_seeds_again_and_draws(warnings_of):
    def init(self, framework):
        Decaying.init(self, framework)
        np.random.seed(5 + framework.task_id)
        self.u[:] = np.random.rand()

    np.random.seed(5)
    assert warnings_of({"init": init, "act": lambda self: None}, random_streams=True) == []


def test_looks_become_rarer_and_keep_to_their_share_of_the_time():
    assert next_look(1000, running_s=1000, cost_s=0.001) == 1500
    assert next_look(1000, running_s=0.01, cost_s=0.001) * 1e-5 * TIME_SHARE >= 0.001


# ---- files that epochs write ----

COMPRESSED = "import gzip; self.x = gzip.open(f'log{self.id}', 'wt')"


@pytest.mark.parametrize(("mode", "line"), [("wt", "loss"), ("ab", b"loss")])
def test_an_open_compressed_file_is_named_unless_it_is_scratch_or_unused(in_own_folder, caplog, mode, line):
    members = "def exit(self): self.x.close()"
    writing = Program(
        COMPRESSED.replace("wt", mode),
        f"return self.x.write({line!r})",
        members=members,
    )
    writing.with_line("tg.scratch(self.x)").run()
    writing.edited(f"write({line!r})", "closed").run()
    assert caplog.messages == []
    writing.run(strict=False)
    assert re.search(r"NOT PROTECTED: self.x of task 0 is a compressed file (?s:.*) in each epoch", caplog.text)


def test_a_gap_that_only_the_last_epoch_shows_leaves_the_job_its_result(in_own_folder, caplog):
    members = "def exit(self): self.x.close()"
    Program(
        COMPRESSED,
        f"return epoch == {EPOCHS - 1} and self.x.write('.')",
        members=members,
    ).run()
    assert "NOT PROTECTED: self.x of task 0 is a compressed file" in caplog.text


WRITES_ON_ONE_RANK = Program(COMPRESSED, "return self.id and self.x.write('loss')")


@pytest.mark.soak
def test_a_finding_on_one_rank_ends_a_strict_job_on_all(in_own_folder, mpirun):
    done = killed({"": WRITES_ON_ONE_RANK}, mpirun, faults="")
    assert done.status == 1 and done.stderr.count("NOT PROTECTED: self.x of task 1 is a compressed") == 1, done


@pytest.mark.soak
def test_the_record_has_the_findings_of_each_rank(in_own_folder, mpirun):
    done = killed({"": WRITES_ON_ONE_RANK}, mpirun, faults="", strict=0, record="run.json")
    assert done.status == 0 and "self.x of task 1 is a compressed" in Path("run.json").read_text(), done


def test_a_generator_of_the_driver_from_which_init_draws_is_named_with_a_remedy_that_works(in_own_folder, caplog):
    program = Program("self.x = RNG.random(9000)", "return self.x[epoch]", "RNG = np.random.default_rng(0)")
    program.run(strict=False)
    own = re.search(r"NOT PROTECTED: RNG is (?s:.*) or from (\S+\))", caplog.text)[1]
    mended = program.edited("RNG.random", f"{own}.random")
    assert mended.rehearsed() == mended.plain()
