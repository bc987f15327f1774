"""A channel behaves the same in each of the graphs that share it."""

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.jobs import get_into, job_of, put

EPOCHS = 6


@pytest.mark.parametrize(
    "chosen", [([3, 4], [3, 4, 5]), ([3, 4, 5], [3, 4]), ([3, 4], [3]), ([1, 3, 4], [3, 5], [4, 5, 3])], ids=str
)
def test_a_large_array_reaches_sets_of_receivers_that_come_back(chosen):
    got = tg.scratch({task: [] for task in range(1, 6)})

    def serve(ctx, epoch):
        ctx.compose(put(np.full(4096, epoch)), outs=ctx.outbound(chosen[epoch % len(chosen)], "model"))

    def receive(ctx, epoch):
        if ctx.task_id in chosen[epoch % len(chosen)]:
            ctx.compose(get_into(got[ctx.task_id]), ins=ctx.inbound(0, "model"))

    assert tg.testing.run(job_of(serve, *[receive] * 5, epochs=EPOCHS), ranks=2) == 0
    for task, arrays in got.items():
        epochs = [epoch for epoch in range(EPOCHS) if task in chosen[epoch % len(chosen)]]
        assert [set(array) for array in arrays] == [{epoch} for epoch in epochs]
