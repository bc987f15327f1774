"""A ring of sleeping tasks, with one array of its own in each and one that all have in common.

Arguments: ``steps`` or ``graph``, and the number of tasks.
"""

import hashlib
import sys
import time

import numpy as np

import taskgraph as tg

STEPS = 28
STEP_S = 0.5


def begin(task):
    return np.arange(100.0) + task, np.zeros(1 << 17)


def advance(own, common, left, step):
    own[:] = 0.75 * own + 0.25 * left + step
    common[step] = step


def digest(own, common):
    return hashlib.sha256(own.tobytes() + common.tobytes()).hexdigest()[:16]


def expected(tasks):
    """Return the digest of each task at the end, from a plain loop."""
    states = [begin(task) for task in range(tasks)]
    for step in range(STEPS):
        before = [own.copy() for own, _ in states]
        for task, state in enumerate(states):
            advance(*state, before[task - 1], step)
    return {task: digest(*state) for task, state in enumerate(states)}


def as_steps():
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    (own, common), left = begin(comm.rank), np.empty(100)
    for step in tg.steps(STEPS):
        if comm.rank == 0:
            print("step", step, flush=True)
        time.sleep(STEP_S)
        comm.Sendrecv(own, (comm.rank + 1) % comm.size, recvbuf=left, source=(comm.rank - 1) % comm.size)
        advance(own, common, left, step)
    for task, found in enumerate(comm.gather(digest(own, common)) or ()):
        print("result", task, found, flush=True)


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        own, common = begin(self.id)
        self.own, self.common = framework.protect("own", own), framework.protect("common", common)

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(self.give, outs=ctx.outbound(ctx.neighbors("right"), "own"))
        ctx.compose(self.take, ins=ctx.inbound(ctx.neighbors("left"), "own"))

    def give(self, ins, outs):
        if self.id == 0:
            print("step", self.epoch, flush=True)
        time.sleep(STEP_S)
        outs[0].put(self.own)

    def take(self, ins, outs):
        advance(self.own, self.common, ins[0].get(), self.epoch)

    def exit(self):
        sys.stdout.write(f"result {self.id} {digest(self.own, self.common)}\n")
        sys.stdout.flush()


def as_graph(tasks):
    job = tg.Job("ring", num_tasks=tasks, epochs=STEPS)
    job.set_task_builder(lambda task_id: Node())
    job.add_topology(tg.topology.Ring())
    sys.exit(job.start())


if __name__ == "__main__":
    as_steps() if sys.argv[1] == "steps" else as_graph(int(sys.argv[2]))
