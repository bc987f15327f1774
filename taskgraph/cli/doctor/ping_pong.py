"""The graph in which the doctor times a channel: the first task and the last one pass an array back and forth."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np

from taskgraph.core.tasks.channel import InboundChannel, OutboundChannel
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.graph.job import Job

_ROUNDS = 30


class _Player(Task):
    """Makes two round trips in each epoch. Only the second is timed, since the first waits for the other rank."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self.arrays = [np.ones(size, np.uint8) for size in sizes]

    def init(self, framework: Framework) -> None:
        self.last = framework.num_tasks - 1
        self.seconds = framework.protect("seconds", np.zeros((len(self.arrays), _ROUNDS)))

    def set_epoch(self, ctx: Context, epoch: int) -> None:
        size, number = divmod(epoch, _ROUNDS)
        times = []

        def play(ins: list[InboundChannel], outs: list[OutboundChannel]) -> None:
            times.append(time.perf_counter())
            if outs:
                outs[0].put(self.arrays[size])
            else:
                self.seconds[size, number] = (times[-1] - times[-2]) / 2

        if ctx.task_id == 0:
            ctx.compose(play, outs=ctx.outbound(self.last, 0))
            ctx.compose(play, ctx.inbound(self.last, 0), ctx.outbound(self.last, 1))
            ctx.compose(play, ins=ctx.inbound(self.last, 1))
        elif ctx.task_id == self.last:
            for trip in range(2):
                ctx.compose(play, ctx.inbound(0, trip), ctx.outbound(0, trip))

    def exit(self) -> object:
        return self.seconds


def time_channel(ranks: int, sizes: Sequence[int]) -> list[float]:
    """Return the undisturbed time of a value from the first rank to the last, for each number of bytes."""
    job = Job("doctor", num_tasks=ranks, epochs=_ROUNDS * len(sizes), backups=0, progress="off")
    job.set_task_builder(lambda task_id: _Player(sizes))
    if status := job.start():
        raise SystemExit(status)
    return [float(np.quantile(seconds, 0.1)) for seconds in job.results[0]]
