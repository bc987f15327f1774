"""A graph with 20 MiB of replicated tables, of which epoch 9 changes one number. Arguments: the store, the epochs."""

import sys

import numpy as np

import taskgraph as tg


def build():
    return {"tables": [np.arange(at << 19, (at + 1) << 19) for at in range(5)], "epochs": 0}


def advance(model):
    if model["epochs"] == 9:
        model["tables"][2][12345] = -1
    model["epochs"] += 1


class Reader(tg.Task):
    def init(self, framework):
        self.model = framework.replicated("model", build)

    def set_epoch(self, ctx, epoch):
        ctx.update(advance, "model")


if __name__ == "__main__":
    job = tg.Job("frozen", 3, epochs=int(sys.argv[2]), checkpoint=sys.argv[1], protect_every=1)
    job.set_task_builder(lambda task: Reader())
    sys.exit(job.start())
