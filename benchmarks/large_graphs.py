"""The graph that `large.py` measures: four tasks, each with an array of which each epoch changes all.

[COMPARE=1] python benchmarks/large_graphs.py MIB EPOCHS

Each process says which one it is. Task 0 takes its time, so that paced snapshots and checkpoints come too.
With COMPARE, the tasks write their arrays to files themselves in every other epoch, and say when each epoch ran.
"""

import os
import sys
import time

import numpy as np

import taskgraph as tg

MIB, EPOCHS = int(sys.argv[1]), int(sys.argv[2])


def say(name):
    os.write(1, f"{name} {time.time()}\n".encode())


class Part(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.u = framework.protect("u", np.arange(self.id, self.id + max(MIB << 17, 1), 1.0))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        if "COMPARE" in os.environ:
            self.compare(self.ctx.epoch)
        self.u += 1.0
        time.sleep(0.2 * (self.id == 0))
        say(f"ended{self.ctx.epoch}")

    def compare(self, epoch):
        say(f"began{epoch}")
        if epoch % 2:
            with open(f"plain-{self.id}-{epoch}", "wb") as file:
                file.write(self.u)
                file.flush()
                os.fsync(file.fileno())
            say(f"written{epoch}")

    def exit(self):
        return float(self.u[0])


os.write(1, f"host{os.environ.get('OMPI_COMM_WORLD_RANK') or os.environ['PMI_RANK']} {os.getpid()}\n".encode())
job = tg.Job("large", num_tasks=4, epochs=EPOCHS, ranks_per_host=1)
job.set_task_builder(lambda task_id: Part())
status = job.start()
sys.exit(status or job.results != [task + EPOCHS for task in range(4)])
