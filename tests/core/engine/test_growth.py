"""Nothing in a rank grows with the number of epochs."""

from __future__ import annotations

import re

import pytest

EPOCHS, FIRST = 9000, 3000

JOB = """
import gc, os, sys, numpy as np, taskgraph as tg

EPOCHS, FIRST, LEAKS = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "leaks"
leaked = []

class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.state = framework.protect("state", np.zeros(4))

    def set_epoch(self, ctx, epoch):
        if self.id < 2 and epoch in (FIRST, EPOCHS - 1):
            gc.collect()
            print("rank", self.id, "has", sys.getallocatedblocks(), len(os.listdir("/proc/self/fd")), flush=True)
        if LEAKS:
            leaked.append([epoch])
        others = [(self.id + 1) % 4, (self.id + 2) % 4, (self.id + 3) % 4]
        other = others[epoch % 3]
        tags = ["comes back", f"is new {epoch}"]
        ctx.compose(self.put, outs=[ctx.outbound(other, tag) for tag in tags])
        source = (2 * self.id - other) % 4
        ctx.compose(self.get, ins=[ctx.inbound(source, tag) for tag in tags])

    def put(self, ins, outs):
        for channel in outs:
            channel.put(self.state)

    def get(self, ins, outs):
        self.state += ins[0].get() + ins[1].get() + 1

job = tg.Job("growth", 4, epochs=EPOCHS, progress="off")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
"""


def growth(mpirun, leaks: str) -> list[tuple[int, int]]:
    """Return by how many objects and open files each rank has grown since epoch `FIRST`."""
    done = mpirun.run(JOB, ranks=2, args=[EPOCHS, FIRST, leaks], timeout_s=120)
    assert done.status == 0, done
    sizes: dict[str, list[tuple[int, int]]] = {}
    for rank, objects, files in re.findall(r"rank (\d) has (\d+) (\d+)", done.stdout):
        sizes.setdefault(rank, []).append((int(objects), int(files)))
    assert [len(of_rank) for of_rank in sizes.values()] == [2, 2]
    return [(last[0] - first[0], last[1] - first[1]) for first, last in sizes.values()]


@pytest.mark.soak
def test_graphs_that_change_in_every_epoch_do_not_pile_up(mpirun):
    for objects, files in growth(mpirun, "nothing"):
        assert objects < (EPOCHS - FIRST) / 2
        assert files < 10  # another thread may have one open at that moment


@pytest.mark.soak
def test_one_object_that_each_epoch_leaves_would_be_noticed(mpirun):
    assert any(objects > (EPOCHS - FIRST) / 2 for objects, _ in growth(mpirun, "leaks"))
