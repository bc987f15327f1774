"""Two tasks exchange values in several ways. Prints what `counting.c` has counted in the cheapest epoch of each."""

import ctypes
import json
import sys

import numpy as np

import taskgraph as tg

MIB = 1 << 20
COUNTERS = tg.scratch([ctypes.c_long.in_dll(ctypes.CDLL(None), name) for name in ("messages", "copied_bytes")])


def ones(nbytes):
    return np.ones(nbytes // 8)


STEPS = {
    "nothing": [],
    "a number": [1.5],
    "16 KiB": [ones(16 << 10)],
    "20 short arrays": [ones(256) for _ in range(20)],
    "short arrays between long ones": [ones(nbytes) for nbytes in (8, 8, MIB, 8, MIB, 8)],
    "4 MiB": [ones(4 * MIB)],
    "4 MiB, lent": [ones(4 * MIB)],
    "4 MiB in a dict": [{"u": ones(4 * MIB)}],
    "20 short sums": [ones(256) for _ in range(20)],
    "a sum of 4 MiB": [ones(4 * MIB)],
}


class Node(tg.Task):
    """Takes each kind of step in turn, for `EPOCHS` epochs."""

    def __init__(self, names):
        self.names = names

    def init(self, framework):
        self.counts = framework.protect("counts", np.zeros((len(self.names), EPOCHS, 2), int))

    def set_epoch(self, ctx, epoch):
        self.counts[divmod(epoch, EPOCHS)] = [counter.value for counter in COUNTERS]
        name = self.names[epoch // EPOCHS]
        tags, other = range(len(STEPS[name])), 1 - ctx.task_id
        if "sum" in name:
            ins = outs = [ctx.allreduce((name, tag)) for tag in tags]
        else:
            ins, outs = [ctx.inbound(other, tag) for tag in tags], [ctx.outbound(other, tag) for tag in tags]
        ctx.compose(self.put, outs=outs)
        ctx.compose(lambda ins, outs: [channel.get() for channel in ins], ins=ins)

    def put(self, ins, outs):
        name = self.names[self.ctx.epoch // EPOCHS]
        for out, value in zip(outs, STEPS[name], strict=True):
            out.put(value, copy="lent" not in name)

    def exit(self):
        return dict(zip(self.names, np.diff(self.counts, axis=1)[:, 5:].min(axis=1).tolist(), strict=True))


found = {}
# Only short epochs are sure to do without a snapshot.
for is_long, EPOCHS, every in (False, 500, None), (True, 30, 1000):
    names = [name for name in STEPS if ("MiB" in name or "long" in name) == is_long]
    job = tg.Job("counted", 2, epochs=EPOCHS * len(names), backups=1, protect_every=every, progress="off")
    job.set_task_builder(lambda task_id, names=names: Node(names))
    if status := job.start():
        sys.exit(status)
    found |= job.results[0]
if job.is_main:
    print(json.dumps(found))
