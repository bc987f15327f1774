"""With ``random_streams`` the global generators give each task the same numbers, wherever and whenever it runs."""

from __future__ import annotations

import random

import numpy as np
import pytest

import taskgraph as tg

TASKS, EPOCHS = 3, 4


def drawn(draw, *, ranks=1, **options):
    """Return what each call of each task has drawn."""
    numbers = tg.scratch({})

    class Drawing(tg.Task):
        def __init__(self, task_id):
            self.id = task_id
            numbers[task_id, "build"] = draw()

        def init(self, framework):
            numbers[self.id, "init"] = draw()

        def set_epoch(self, ctx, epoch):
            self.epoch = epoch
            numbers[self.id, epoch] = draw()
            ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % TASKS, "turn"))
            ctx.compose(self.take, ins=ctx.inbound((self.id - 1) % TASKS, "turn"))

        def give(self, ins, outs):
            numbers[self.id, self.epoch, "give"] = draw()
            outs[0].put(0)

        def take(self, ins, outs):
            numbers[self.id, self.epoch, "take"] = draw()

        def exit(self):
            numbers[self.id, "exit"] = draw()

    job = tg.Job("streams", TASKS, epochs=EPOCHS, random_streams=True, strict=1, **options)
    job.set_task_builder(Drawing)
    assert (job.start() if ranks == 1 else tg.testing.run(job, ranks=ranks)) == 0
    return numbers


@pytest.mark.parametrize("draw", [random.random, lambda: random.gauss(0, 1), np.random.random, np.random.randn])
def test_the_numbers_depend_only_on_the_seed_and_the_call(draw):
    alone = drawn(draw)
    assert len(set(alone.values())) == TASKS * (3 + 3 * EPOCHS)
    assert drawn(draw, ranks=3) == alone
    assert drawn(draw, rehearse=1) == alone
    assert not set(drawn(draw, seed=1).values()) & set(alone.values())
