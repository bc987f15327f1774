"""`TASKGRAPH_REHEARSE=1` with a graph program: each epoch runs with new tasks, which a snapshot has restored."""

from __future__ import annotations

import numpy as np
from programs import drawn

import taskgraph as tg


class Counting(tg.Task):
    """Counts epochs, in ways that survive a failure and in one that does not."""

    def init(self, framework):
        self.array, self.number, self.scratch = framework.protect("array", np.zeros(1, int)), 0, tg.scratch([0])

    def set_epoch(self, ctx, epoch):
        if not epoch:
            self.step = 1
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.array += self.step
        self.number += self.step
        self.scratch[0] += self.step

    def exit(self):
        return int(self.array[0]), self.number, self.scratch[0]


def test_only_what_is_scratch_is_lost():
    job = tg.Job("counting", num_tasks=1, epochs=5, rehearse=1)
    job.set_task_builder(lambda task_id: Counting())
    assert job.start() == 0
    assert job.results[0][:2] == (5, 5) and job.results[0][2] <= 1


def test_calls_graphs_and_messages_are_those_of_an_ordinary_run():
    states: dict[int, int] = {}
    graphs = [3, 3, 7, 3, 9, 9]
    job = drawn.job_of(graphs, 90, states, rehearse=1)
    assert job.start() == 0
    assert [states[task] for task in range(90)] == drawn.expected(graphs, 90)
