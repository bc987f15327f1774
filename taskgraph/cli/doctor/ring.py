"""The graph in which the doctor kills a rank: a ring that passes large values, and has a large state."""

from __future__ import annotations

import time

import numpy as np

from taskgraph.core.tasks.channel import InboundChannel, OutboundChannel
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.graph.job import Job
from taskgraph.graph.topology import Ring

KILL_EPOCH = 4
VALUE_BYTES = 4 << 20
_ITEMS = VALUE_BYTES // 8
_EPOCHS = 8
_PAUSE_S = 1.0
"""Any further epochs only keep the connections in use: they pass a single number, and last this long, in seconds."""


class _Link(Task):
    def __init__(self, *, pauses: bool) -> None:
        self.pauses = pauses

    def init(self, framework: Framework) -> None:
        self.total = framework.protect("total", np.zeros(_ITEMS, np.int64))

    def set_epoch(self, ctx: Context, epoch: int) -> None:
        def give(ins: list[InboundChannel], outs: list[OutboundChannel]) -> None:
            outs[0].put(np.arange(_ITEMS if epoch < _EPOCHS else 1) + epoch, copy=False)
            if self.pauses and epoch >= _EPOCHS:
                time.sleep(_PAUSE_S)

        def take(ins: list[InboundChannel], outs: list[OutboundChannel]) -> None:
            value = ins[0].get()
            self.total[: len(value)] += value

        ctx.compose(give, outs=ctx.outbound(ctx.neighbors("right"), "value"))
        ctx.compose(take, ins=ctx.inbound(ctx.neighbors("left"), "value"))

    def exit(self) -> object:
        return self.total


def run_ring(tasks: int, lasts_s: float, *, is_relaunched: bool) -> bool | None:
    """Run the graph. The main rank returns whether it is right.

    In the first launch it goes on for at least `lasts_s` seconds after `KILL_EPOCH`.
    """
    epochs = _EPOCHS + round(lasts_s / _PAUSE_S)
    job = Job("doctor", num_tasks=tasks, epochs=epochs, backups=1, protect_every=1, results="main", progress="off")
    job.set_task_builder(lambda task_id: _Link(pauses=task_id == 0 and not is_relaunched))
    job.add_topology(Ring())
    if status := job.start():
        raise SystemExit(status)
    expected = _EPOCHS * np.arange(_ITEMS) + sum(range(_EPOCHS))
    expected[0] = sum(range(epochs))
    return all(np.array_equal(job.results[task], expected) for task in range(tasks)) if job.is_main else None
