"""Tasks that use each kind of collective on a state that is large enough to be paced, for `taskgraph chaos`.

taskgraph chaos -- mpirun -n 4 python tests/programs/collectives.py
"""

import sys
import zlib

import numpy as np

import taskgraph as tg

TASKS, EPOCHS, SIZE = 7, 150, 10_000


class Mixer(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.random.default_rng(self.id).random(SIZE))

    def set_epoch(self, ctx, epoch):
        self.ctx, root = ctx, epoch % TASKS
        large = [ctx.allreduce("sum"), ctx.allgather("peers", among=range(self.id % 2, TASKS, 2))]
        to_root = [ctx.reduce("max", "max", root=root), ctx.gather("first", root=root)]
        news = ctx.broadcast("news", root=root)
        ctx.compose(self.give, outs=[*large, *to_root])
        if self.id == root:
            ctx.compose(self.summarize, ins=to_root, outs=news)
        ctx.compose(self.mix, ins=[*large, news])

    def give(self, ins, outs):
        outs[0].put(self.x * self.ctx.rng.random())
        outs[1].put(self.x[:3000])
        outs[2].put({"x": self.x, "id": self.id})
        outs[3].put(self.x[0])

    def summarize(self, ins, outs):
        outs[0].put(ins[0].get()["x"] * sum(ins[1].get()), copy=False)

    def mix(self, ins, outs):
        total, peers, news = (channel.get(copy=self.id % 2) for channel in ins)
        self.x += total + news + peers[-1].sum()
        self.x %= 1

    def exit(self):
        print(f"task {self.id}: {zlib.crc32(self.x):08x}")
        return self.x


job = tg.Job("collectives", TASKS, epochs=EPOCHS)
job.set_task_builder(lambda task_id: Mixer())
sys.exit(job.start())
