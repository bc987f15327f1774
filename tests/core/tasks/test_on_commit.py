"""`ctx.on_commit`: what an epoch does outside of the program is done once, in order, with the values of that epoch."""

from __future__ import annotations

import functools
import math
import re
import sys

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers import scripts
from tests.helpers.jobs import job_of, on_any_ranks, run
from tests.helpers.supervised import LIMIT_S, supervised

MADE: list[object] = tg.scratch([])


def note(*things, **named):
    """Stand for what lies outside of the program."""
    MADE.append((*things, *named.values()))


@pytest.fixture(autouse=True)
def _nothing_made():
    MADE.clear()


class Counting(tg.Task):
    """Counts epochs, and says so: from `set_epoch`, and from a processor by the context that it has kept."""

    def init(self, framework):
        self.id = framework.task_id
        self.count = framework.protect("count", np.zeros(1, dtype=int))

    def set_epoch(self, ctx, epoch):
        self.ctx = ctx
        ctx.on_commit(note, self.id, epoch, "composed", self.count)
        ctx.compose(self.go)

    def go(self, ins, outs):
        self.count += 1
        self.ctx.on_commit(self.say, self.ctx.epoch, self.count)

    def say(self, epoch, count):
        note(self.id, epoch, "computed", count)

    def committed(self, epoch):
        note(self.id, epoch, "committed")

    def exit(self):
        note(self.id, "exit")


@on_any_ranks
@pytest.mark.parametrize("every", [1, 3])
def test_the_calls_come_in_order_with_the_values_of_their_epoch_before_committed_and_exit(ranks, every):
    assert run(Counting(), Counting(), ranks=ranks, epochs=5, protect_every=every) == 0
    for task in (0, 1):
        expected = [
            call
            for epoch in range(5)
            for call in (
                (task, epoch, "composed", [epoch]),
                (task, epoch, "computed", [epoch + 1]),
                (task, epoch, "committed"),
            )
        ]
        assert [call for call in MADE if call[0] == task] == [*expected, (task, "exit")]


class Saying(tg.Task):
    """Gives a method to `on_commit` that does what only an epoch may do."""

    def __init__(self, method):
        self.method = method

    def init(self, framework):
        self.count = framework.protect("count", np.zeros(1, dtype=int))

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.on_commit(getattr(self, self.method))
        ctx.compose(lambda ins, outs: None)

    def counts(self):
        self.count += 1


def test_a_function_cannot_change_the_state_of_the_task():
    with pytest.raises(ValueError, match="read-only") as raised:
        run(Saying("counts"), epochs=3)
    assert raised.value.__notes__[1] == "It must not change the state of the task."


def test_in_one_process_a_call_comes_as_soon_as_its_epoch_is_finished():
    def compose(ctx, epoch):
        assert [call[0] for call in MADE] == list(range(epoch))
        ctx.on_commit(note, epoch)
        ctx.compose(lambda ins, outs: None)

    assert job_of(compose, epochs=7, protect_every=3).start() == 0
    assert len(MADE) == 7


def test_any_function_may_be_called_and_its_arguments_are_those_of_the_moment(capsys, tmp_path):
    def compose(ctx, epoch):
        array, table = np.arange(3.0), {"rows": [1]}

        def itself(depth):
            return note("within", epoch, depth) if depth == 0 else itself(depth - 1)

        ctx.on_commit(print, "printed", array, sep=": ")
        ctx.on_commit(print, "an error", file=sys.stderr)
        ctx.on_commit(np.save, tmp_path / "array.npy", array)
        ctx.on_commit(array.tofile, tmp_path / "array.bin")
        ctx.on_commit(functools.partial(note, "partial"), table)
        ctx.on_commit(lambda: note("lambda", array, math.pi))
        ctx.on_commit(itself, 3)
        array[:], table["rows"] = -1, []
        ctx.compose(lambda ins, outs: None)

    assert run(compose) == 0
    printed = capsys.readouterr()
    assert (printed.out, printed.err) == ("printed: [0. 1. 2.]\n", "an error\n")
    assert np.load(tmp_path / "array.npy").tolist() == np.fromfile(tmp_path / "array.bin").tolist() == [0, 1, 2]
    assert MADE[0] == ("partial", {"rows": [1]})
    assert (MADE[1][0], MADE[1][1].tolist(), MADE[1][2]) == ("lambda", [0, 1, 2], math.pi)
    assert MADE[2] == ("within", 0, 0)


def asks_for(function, *arguments):
    def compose(ctx, epoch):
        ctx.on_commit(function, *arguments)

    return compose


def test_what_cannot_wait_for_a_commit_is_refused_with_the_way_out(tmp_path):
    with (tmp_path / "log.txt").open("w") as file, pytest.raises(tg.UsageError) as refused:
        run(asks_for(file.write, "a line"))
    assert re.search(r"on_commit\(TextIOWrapper.write\) .* open file '.*log.txt'.* open files", str(refused.value))
    with pytest.raises(tg.UsageError, match=r"list.append\) would change a copy of the list: .* the task.s state"):
        run(asks_for([].append, 1))
    with pytest.raises(tg.UsageError, match="was given None, which is not a function: .* without calling"):
        run(asks_for(print("x")))


@pytest.mark.parametrize("method", ["committed", "exit"])
def test_it_is_refused_where_nothing_can_be_undone(method):
    class Late(Counting):
        def late(self, epoch=None):
            self.ctx.on_commit(note)

    setattr(Late, method, Late.late)
    with pytest.raises(tg.UsageError, match="between two epochs or after the last: .* call the function directly"):
        run(Late())


def test_an_error_in_such_a_call_is_that_of_the_function_and_names_it():
    with pytest.raises(ZeroDivisionError) as raised:
        run(asks_for(divmod, 1, 0))
    assert raised.value.__notes__ == ["on_commit called divmod for epoch 0."]


def test_a_job_that_goes_on_from_a_checkpoint_makes_the_calls_that_waited_then(tmp_path):
    def fails_once(epoch):
        note(epoch)
        if epoch == 5 and len(MADE) == 6:
            raise InterruptedError

    def compose(ctx, epoch):
        ctx.on_commit(fails_once, epoch)
        ctx.compose(lambda ins, outs: None)

    options = {"epochs": 9, "checkpoint": str(tmp_path), "checkpoint_every": 1}
    with pytest.raises(InterruptedError):
        job_of(compose, **options).start()
    assert job_of(compose, **options).start() == 0
    again = [epoch for (epoch,) in MADE[6:]]
    assert again == list(range(again[0], 9))
    assert again[0] <= 5


KILLED = """
import os, sys, time, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        ctx.on_commit(self.write, epoch, self.x)
        if epoch % 2:
            ctx.on_commit(self.write, epoch + 0.5, self.x)
        self.epoch = epoch
        ctx.compose(self.go)

    def go(self, ins, outs):
        self.x += self.epoch

    def write(self, epoch, x):
        os.makedirs(".cache", exist_ok=True)
        for folder in ".", ".cache":  # a cache is not rolled back, so it shows each call
            with open(f"{folder}/task-{self.id}", "a") as file:
                file.write(f"{epoch} {x[0]:.0f}\\n")
        if self.id == 0 and epoch == 7 and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getppid() if LAUNCHER else os.getpid(), 9)
            time.sleep(60)

LAUNCHER = len(sys.argv) > 1
if LAUNCHER:
    os.chdir(sys.argv[1])
job = tg.Job("calls", num_tasks=4, epochs=20, progress="off")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
"""


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("every", [1, 4])
def test_the_death_of_a_rank_repeats_only_the_call_that_it_interrupted(mpirun, tmp_path, every):
    faults = "kill rank=2 epoch=11 phase=commit.sent; kill rank=1 epoch=14+ phase=snapshot.middle"
    env = {"TASKGRAPH_FAULTS": faults, "TASKGRAPH_PROTECT_EVERY": every}
    done = mpirun.run(KILLED, ranks=4, ulfm=True, cwd=tmp_path, env={key: str(value) for key, value in env.items()})
    assert done.status == 0, done
    assert done.stderr.count("lost, its process ended") == 3, done
    assert_all_was_written_once(tmp_path, done)


@pytest.mark.parametrize("ranks_per_host", ["2", "1"])
def test_nor_does_it_where_a_rank_of_another_host_takes_over(mpirun, tmp_path, ranks_per_host):
    env = {"TASKGRAPH_FAULTS": "kill rank=2 epoch=11 phase=commit.sent", "TASKGRAPH_PROTECT_EVERY": "4"}
    env |= {"TASKGRAPH_RANKS_PER_HOST": ranks_per_host, "TASKGRAPH_BACKUPS": "1"}
    done = mpirun.run(KILLED, ranks=4, ulfm=True, cwd=tmp_path, env=env)
    assert done.status == 0, done
    assert re.search(r"rank 0 on host \S+0 .* rank [123] takes over task 0", done.stderr), done
    assert_all_was_written_once(tmp_path, done)


def assert_all_was_written_once(where, done, *, all_died=False):
    """See that each line is there once, and that only the calls were repeated during which a task was killed."""
    wanted = [f"{at} {e * (e - 1) // 2}" for e in range(20) for at in ((e, e + 0.5) if e % 2 else (e,))]
    for task in range(4):
        assert (where / f"task-{task}").read_text().splitlines() == wanted, (task, done)
        written = (where / f".cache/task-{task}").read_text().splitlines()
        if task == 0:
            written.remove("7 21")
        elif all_died and (twice := [line for line in written if written.count(line) > 1]):
            written.remove(twice[0])
        assert written == wanted, (task, done)


def test_nor_does_the_death_of_the_launcher_where_the_job_is_launched_again(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(KILLED)
    with supervised([tmp_path], program=program, ranks=4) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert "launching it again" in done.stderr
    assert_all_was_written_once(tmp_path, done, all_died=True)


PRINTS = """
import os, taskgraph as tg

class Node(tg.Task):
    def set_epoch(self, ctx, epoch):
        if epoch == 3:
            os.kill(os.getpid(), 9)
        ctx.on_commit(print, epoch)
        ctx.compose(lambda ins, outs: None)

job = tg.Job("prints", num_tasks=1, epochs=5)
job.set_task_builder(lambda task: Node())
job.start()
"""


def test_what_a_call_has_printed_does_not_die_in_the_buffer_of_its_process(tmp_path):
    (tmp_path / "prints.py").write_text(PRINTS)
    done = scripts.run(tmp_path / "prints.py", ranks=None)
    assert done.stdout == "0\n1\n2\n", done
