"""Tasks that use each kind of collective on values that travel in pieces, for `taskgraph chaos`.

taskgraph chaos -- mpirun -n 4 python tests/programs/collectives.py
"""

import sys
import zlib

import numpy as np

import taskgraph as tg

TASKS, EPOCHS, SIZE = 7, 100, 35_000


class Mixer(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.random.default_rng(self.id).random(SIZE))

    def set_epoch(self, ctx, epoch):
        root = epoch % TASKS
        large = [ctx.allreduce("sum"), ctx.allgather("peers", among=range(self.id % 2, TASKS, 2))]
        to_root = [ctx.reduce("max", "max", root=root), ctx.gather("first", root=root)]
        news = ctx.broadcast("news", root=root)
        shares, gifts = [ctx.reduce_scatter("shares"), ctx.exchange("letters")], ctx.scatter("gifts", root=root)
        ctx.compose(self.give, outs=[*large, *to_root, *shares])
        if self.id == root:
            ctx.compose(self.summarize, ins=to_root, outs=[news, gifts])
        ctx.compose(self.mix, ins=[*large, news, *shares, gifts])

    def give(self, ins, outs):
        outs[0].put(self.x * self.ctx.rng.random() if (self.ctx.epoch + self.id) % 20 else 0.5)
        outs[1].put(self.x[: 3000 * self.id + 1])
        outs[2].put({"x": self.x, "id": self.id})
        outs[3].put(self.x[0])
        outs[4].put(self.x.reshape(TASKS, -1))
        outs[5].put({task: self.x[: 10**task] for task in self.ctx.rng.integers(TASKS, size=2)})

    def summarize(self, ins, outs):
        outs[0].put(ins[0].get()["x"] * sum(ins[1].get()), copy=False)
        outs[1].put(ins[0].get()["x"].reshape(TASKS, -1))

    def mix(self, ins, outs):
        total, peers, news, share, letters, gift = (channel.get(copy=self.id % 2) for channel in ins)
        self.x += total + news + peers[-1].sum() + sum(letter[-1] for letter in letters.values())
        self.x[: len(share)] += share - gift
        self.x %= 1

    def exit(self):
        print(f"task {self.id}: {zlib.crc32(self.x):08x}")
        return self.x


job = tg.Job("collectives", TASKS, epochs=EPOCHS)
job.set_task_builder(lambda task_id: Mixer())
sys.exit(job.start())
