"""The patterns of `wire_plain.py` as graphs: ``mpirun -n 2 python wire_graph.py LOOKAHEAD KIND:BYTES...``."""

import sys
from functools import partial
from time import perf_counter

import numpy as np
from poisson import Strip
from wire_plain import WARM_UP, show

import taskgraph as tg


class Node(tg.Task):
    """The same steps as a task. A last epoch only reads the clock."""

    def __init__(self, pattern):
        self.kind, self.is_halo, self.steps = pattern.kind, pattern.is_halo, pattern.steps
        self.arrays = pattern.arrays()

    def init(self, framework):
        self.total = framework.protect("total", np.zeros(1))
        self.times = framework.protect("times", np.zeros(2))

    def set_epoch(self, ctx, epoch):
        if epoch in (WARM_UP, WARM_UP + self.steps):
            ctx.compose(self.read_clock)
            if epoch > WARM_UP:
                return
        self.compose_step(ctx)

    def compose_step(self, ctx):
        if not self.is_halo:
            sums = [ctx.allreduce(tag) for tag in range(len(self.arrays))]
            ctx.compose(self.put_arrays, outs=sums)
            ctx.compose(self.add, ins=sums)
            return
        left, right = (ctx.task_id - 1) % 2, (ctx.task_id + 1) % 2
        ctx.compose(self.put_edges, outs=[ctx.outbound(right, 0), ctx.outbound(left, 1)])
        ins = [ctx.inbound(left, 0), ctx.inbound(right, 1)]
        if self.kind == "cg":
            first, second = ctx.allreduce("first"), ctx.allreduce("second")
            ctx.compose(self.add_and_put, ins=ins, outs=first)
            ctx.compose(self.add_and_put, ins=first, outs=second)
            ins = second
        ctx.compose(self.add, ins=ins)

    def read_clock(self, ins, outs):
        self.times[int(self.ctx.epoch > WARM_UP)] = perf_counter()

    def put_edges(self, ins, outs):
        array = self.arrays[0]
        for out in outs:
            out.put({0: array[:1], 1: array} if self.kind == "dict" else array, copy=self.kind != "lent")

    def put_arrays(self, ins, outs):
        for at, array in enumerate(self.arrays):
            outs[at].put(array)

    def add(self, ins, outs):
        for channel in ins:
            self.total += channel.get()[0]

    def add_and_put(self, ins, outs):
        self.add(ins, outs)
        outs[0].put(np.ones(1))

    def exit(self):
        return (self.times[1] - self.times[0]) / self.steps, self.total[0]


class Solver(Node):
    """The real solver. Its total is the residual."""

    def __init__(self, pattern):
        self.width, self.steps = pattern.width, pattern.steps

    def init(self, framework):
        self.times = framework.protect("times", np.zeros(2))
        self.strip = Strip(self.width, framework.task_id, framework.protect)
        self.total, self.products = self.strip.residual, tg.scratch([])

    def compose_step(self, ctx):
        other, dots, residual = 1 - ctx.task_id, ctx.allreduce("dots"), ctx.allreduce("residual")
        ctx.compose(self.put_edges, outs=[ctx.outbound(other, 0), ctx.outbound(other, 1)])
        ctx.compose(self.multiply, ins=[ctx.inbound(other, 0), ctx.inbound(other, 1)], outs=dots)
        ctx.compose(self.advance, ins=dots, outs=residual)
        ctx.compose(self.turn, ins=residual)

    def put_edges(self, ins, outs):
        outs[0].put(self.strip.p[-1])
        outs[1].put(self.strip.p[0])

    def multiply(self, ins, outs):
        q, dots = self.strip.multiply(ins[0].get(), ins[1].get())
        self.products[:] = [q]
        outs[0].put(dots)

    def advance(self, ins, outs):
        outs[0].put(self.strip.advance(self.products[0], ins[0].get()))

    def turn(self, ins, outs):
        self.strip.turn(ins[0].get())


def as_graph(pattern, lookahead):
    """Return the seconds of a step, and the total."""
    job = tg.Job("wire", 2, epochs=WARM_UP + pattern.steps + 1, backups=1, lookahead=lookahead, progress="off")
    job.set_task_builder(lambda task_id: (Solver if pattern.kind == "solver" else Node)(pattern))
    if status := job.start():
        sys.exit(status)
    return job.results[0]


if __name__ == "__main__":
    show(partial(as_graph, lookahead=int(sys.argv[1])), sys.argv[2:])
