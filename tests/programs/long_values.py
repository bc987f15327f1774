"""Tasks that send each other long arrays, and compute while these travel. It prints whether the results are right."""

import argparse
import sys
import time

import numpy as np

import taskgraph as tg

parser = argparse.ArgumentParser()
parser.add_argument("--tasks", type=int, default=4)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--kib", type=int, default=256, help="the size of an array")
parser.add_argument("--arrays", type=int, default=8, help="how many a task sends to each other one in an epoch")
parser.add_argument("--sleep", type=float, default=0.1)
parser.add_argument("--starts-mpi", action="store_true", help="start MPI between the import and the job")
options = parser.parse_args()
LENGTH, PRIME = options.kib * 128, 1000003


class Node(tg.Task):
    def init(self, framework):
        self.state = framework.protect("state", np.array([framework.task_id + 1]))

    def set_epoch(self, ctx, epoch):
        ends = [(task, tag) for tag in range(options.arrays) for task in range(options.tasks) if task != ctx.task_id]
        ctx.compose(self.send, outs=[ctx.outbound(*end) for end in ends])
        ctx.compose(lambda ins, outs: time.sleep(options.sleep))
        ctx.compose(self.add, ins=[ctx.inbound(*end) for end in ends])
        if ctx.task_id == 0:
            print(f"epoch {epoch}", file=sys.stderr, flush=True)

    def send(self, ins, outs):
        for out in outs:
            out.put(np.full(LENGTH, self.state[0] + out.tag))

    def add(self, ins, outs):
        self.state[:] = (self.state + sum(value.get().sum() for value in ins)) % PRIME

    def exit(self):
        return int(self.state[0])


def expected():
    states = np.arange(options.tasks) + 1
    tags = (options.tasks - 1) * sum(range(options.arrays))
    for _ in range(options.epochs):
        states = (states + LENGTH * (options.arrays * (states.sum() - states) + tags)) % PRIME
    return list(states)


if options.starts_mpi:
    import mpi4py.MPI  # noqa: F401

job = tg.Job("long-values", num_tasks=options.tasks, epochs=options.epochs, backups=1)
job.set_task_builder(lambda task_id: Node())
status = job.start()
if job.is_main:
    print("right" if list(job.results) == expected() else "wrong")
sys.exit(status)
