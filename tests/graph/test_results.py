"""What each task returns from `exit` is in `job.results`, in every process, whoever dies."""

from __future__ import annotations

import threading

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.jobs import job_of


class Returning(tg.Task):
    def __init__(self, result):
        self.result = result

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: None)

    def exit(self):
        return self.result


@pytest.mark.parametrize("ranks", [1, 2, 11])
@pytest.mark.parametrize("random_streams", [0, 1])
def test_the_results_are_listed_by_task(ranks, random_streams):
    job = job_of(*map(Returning, [{"a": 1}, None, np.arange(2000)]), random_streams=random_streams)
    assert tg.testing.run(job, ranks=ranks) == 0
    assert job.is_main
    assert [*job.results[:2], job.results[2].tolist()] == [{"a": 1}, None, list(range(2000))]


@pytest.mark.parametrize("results", ["all", "main"])
def test_results_with_more_long_arrays_than_a_message_has_frames_arrive(results):
    arrays = [np.full(8192, number) for number in range(300)]
    job = job_of(*map(Returning, [1, arrays[:200], arrays, arrays[:100], None]), results=results)
    assert tg.testing.run(job, ranks=2) == 0
    np.testing.assert_equal(job.results, [1, arrays[:200], arrays, arrays[:100], None])


def test_a_job_that_has_not_finished_has_none():
    job = job_of(Returning(1))
    assert not job.is_main
    with pytest.raises(tg.UsageError, match="has no results, since it has not finished"):
        _ = job.results


def test_a_result_without_a_pickle_lets_the_job_finish_and_is_an_error_to_read():
    job = job_of(Returning(threading.Lock()), Returning(5))
    assert job.start() == 0
    with pytest.raises(tg.UsageError, match="the return value of exit of task 0 cannot be pickled"):
        _ = job.results


PROGRAM = """
import os, sys, zlib, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.x = framework.protect("x", np.full(500_000, framework.task_id))

    def set_epoch(self, ctx, epoch):
        total = ctx.allreduce("x")
        ctx.compose(lambda ins, outs: outs[0].put(self.x % 7), outs=total)
        ctx.compose(lambda ins, outs: np.add(self.x, ins[0].get(copy=False), out=self.x), ins=total)

    def exit(self):
        return self.x

job = tg.Job("results", 3, epochs=6, progress="off")
job.set_task_builder(lambda task_id: Node())
status = job.start()
os.write(1, f"{job.is_main} {[set(x.tolist()) for x in job.results]}\\n".encode())
sys.exit(status)
"""


def right():
    x = np.arange(3)
    for _ in range(6):
        x += (x % 7).sum()
    return [{one} for one in x.tolist()]


@pytest.mark.soak_except(2)
@pytest.mark.parametrize(
    ("fault", "left"),
    [
        ("", 4),
        ("kill rank=1 epoch=3 phase=send.middle", 3),
        ("kill rank=0 epoch=5 phase=commit.exiting", 3),
        ("kill rank=2 epoch=5 phase=commit.exiting", 3),
    ],
    ids=["no failure", "within a collective", "the root before its exit", "a leaf before its exit"],
)
def test_each_process_has_large_results_also_a_spare_one(mpirun, fault, left):
    done = mpirun.run(PROGRAM, ranks=4, ulfm=True, env={"TASKGRAPH_FAULTS": fault})
    assert done.status == 0, done
    assert sorted(done.stdout.splitlines()) == [f"False {right()}"] * (left - 1) + [f"True {right()}"], done


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["", *(f"kill rank={rank} epoch=5 phase=commit.exiting" for rank in (0, 2))])
def test_only_the_main_process_has_the_results_if_the_job_says_so(mpirun, fault):
    others = "if not job.is_main:\n    try: job.results\n    except tg.UsageError as error: print(error)\n"
    program = PROGRAM.replace("os.write(", others + "else: os.write(")
    done = mpirun.run(program, ranks=4, ulfm=True, env={"TASKGRAPH_FAULTS": fault, "TASKGRAPH_RESULTS": "main"})
    assert done.status == 0, done
    assert done.stdout.count(f"True {right()}") == 1, done
    assert done.stdout.count("with results='main' only the main process") == 3 - bool(fault), done


def test_asking_for_the_main_process_before_the_start_gets_one_warning(caplog):
    job = tg.Job("early", 1, epochs=1)
    assert [job.is_main, job.is_main] == [False, False]
    assert caplog.text.count("job.is_main is False in every process until start() has returned") == 1
