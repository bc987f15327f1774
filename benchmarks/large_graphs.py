"""The graph that `large.py` measures: four tasks, each with an array of which each epoch changes all.

python benchmarks/large_graphs.py MIB EPOCHS

Each process says which one it is. Task 0 takes its time, so that paced snapshots and checkpoints come too.
"""

import os
import sys
import time

import numpy as np

import taskgraph as tg

MIB, EPOCHS = int(sys.argv[1]), int(sys.argv[2])


class Part(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.u = framework.protect("u", np.arange(self.id, self.id + max(MIB << 17, 1), 1.0))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += 1.0
        time.sleep(0.2 * (self.id == 0))

    def exit(self):
        return float(self.u[0])


os.write(1, f"host{os.environ.get('OMPI_COMM_WORLD_RANK') or os.environ['PMI_RANK']} {os.getpid()}\n".encode())
job = tg.Job("large", num_tasks=4, epochs=EPOCHS, ranks_per_host=1)
job.set_task_builder(lambda task_id: Part())
status = job.start()
sys.exit(status or job.results != [task + EPOCHS for task in range(4)])
