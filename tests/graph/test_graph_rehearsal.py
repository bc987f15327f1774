"""`TASKGRAPH_REHEARSE=1` with a graph program: each epoch runs with tasks that know only their protected state."""

from __future__ import annotations

import numpy as np
import pytest
from programs import drawn

import taskgraph as tg
from taskgraph.errors import UsageError


class Counting(tg.Task):
    """Counts epochs, in a way that survives a failure or in one that does not."""

    counts: list[int]

    def __init__(self, way):
        self.way = way

    def init(self, framework):
        self.array = framework.protect("array", np.zeros(1, dtype=int))
        self.number = 0
        if self.way == "saved":
            framework.protect("number", save=lambda: b"%d" % self.number, load=self.load)

    def load(self, data):
        self.number = int(data)

    def set_epoch(self, ctx, epoch):
        if not epoch:
            self.made_once = True
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.array += 1
        self.number += 1
        if self.way == "made once":
            assert self.made_once
        type(self).counts = [int(self.array[0]), self.number]


@pytest.mark.parametrize(("way", "counts"), [("saved", [5, 5]), ("forgotten", [5, 1])])
def test_state_that_is_not_protected_is_lost(way, counts):
    job = tg.Job("counting", num_tasks=1, epochs=5, rehearse=1)
    job.set_task_builder(lambda task_id: Counting(way))
    assert job.start() == 0
    assert Counting.counts == counts


def test_an_attribute_that_only_the_first_epoch_sets_is_missed():
    job = tg.Job("counting", num_tasks=1, epochs=5, rehearse=1)
    job.set_task_builder(lambda task_id: Counting("made once"))
    with pytest.raises(UsageError, match="made_once"):
        job.start()


def test_calls_graphs_and_messages_are_those_of_an_ordinary_run():
    states: dict[int, int] = {}
    graphs = [3, 3, 7, 3, 9, 9]
    job = drawn.job_of(graphs, 90, states, rehearse=1)
    assert job.start() == 0
    assert [states[task] for task in range(90)] == drawn.expected(graphs, 90)
