"""The programs of graphs.py. Each has its tasks, and one step of the same work by hand, for two ranks."""

import time
from functools import cached_property

import numpy as np

import taskgraph as tg


class Program:
    """The base of the programs. A subclass has a method `by_hand`, and a class `Task`."""

    def __init__(self, comm, tasks):
        self.comm, self.tasks, self.other = comm, tasks, 1 - comm.rank

    def build(self, task_id):
        return self.Task(self, task_id)


class Timed(tg.Task):
    """Task 0 notes when each of its epochs begins, and returns these times."""

    def __init__(self, program, task_id):
        self.program, self.id, self.marks = tg.scratch(program), task_id, tg.scratch([])
        if task_id == 0:
            self.compose, self.set_epoch = self.set_epoch, self.mark

    def mark(self, ctx, epoch):
        self.marks.append(time.perf_counter())
        self.compose(ctx, epoch)

    def exit(self):
        return self.marks or None


class Ring(Program):
    """Each task takes the mean of its 8 numbers and those of its left neighbor."""

    def __init__(self, comm, per_rank, *, calls=False, logs=False, lists=False, draws=False):
        super().__init__(comm, 2 * per_rank)
        self.cells, self.edge = [np.full(8, 1.0 + cell) for cell in range(per_rank)], np.empty(8)
        self.Task = Calling if calls else Logging if logs else Listing if lists else Drawing if draws else Cell

    def by_hand(self, step):
        cells = self.cells
        self.comm.Sendrecv(cells[-1], self.other, recvbuf=self.edge, source=self.other)
        for u, left in zip(cells[::-1], [*cells[-2::-1], self.edge], strict=True):
            np.add(left, u, out=u)
            u *= 0.5


class Cell(Timed):
    def init(self, framework):
        self.left, self.right = (self.id - 1) % framework.num_tasks, (self.id + 1) % framework.num_tasks
        self.u = framework.protect("u", np.full(8, 1.0 + self.id))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(self.right, 0))
        ctx.compose(self.add, ctx.inbound(self.left, 0))

    def send(self, ins, outs):
        outs[0].put(self.u)

    def add(self, ins, outs):
        np.add(ins[0].get(), self.u, out=self.u)
        self.u *= 0.5


class Calling(Cell):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(self.right, 0))
        ctx.compose(self.add, ctx.inbound(self.left, 0))
        if self.id == 0:
            ctx.on_commit(abs, epoch)


class Logging(Cell):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(self.right, 0))
        ctx.compose(self.add, ctx.inbound(self.left, 0))
        ctx.log(loss=1 / (epoch + 3))


class Listing(Cell):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound([self.right], 0))
        ctx.compose(self.add, ctx.inbound([self.left], 0))


class Drawing(Cell):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(self.right, 0))
        ctx.compose(self.add, ctx.inbound(self.left, 0))
        _ = ctx.rng


class Allreduce(Program):
    """By hand, a rank adds the gradients of its half of the tasks, and calls ``Allreduce``."""

    SIZE = 1 << 20

    def __init__(self, comm, tasks, *, copy):
        super().__init__(comm, tasks)
        self.copy = copy

    @cached_property
    def arrays(self):
        return [np.ones(self.SIZE, "f4") for _ in range(2 + self.tasks // 2)]

    def by_hand(self, step):
        total, result, part, *others = self.arrays
        for gradient in others:
            part = np.add(part, gradient, out=total)
        self.comm.Allreduce(part, result)

    class Task(Timed):
        def __init__(self, program, task_id):
            super().__init__(program, task_id)
            self.gradient, self.copy = np.ones(program.SIZE, "f4"), program.copy

        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("gradient")
            ctx.compose(lambda ins, outs: outs[0].put(self.gradient, copy=self.copy), outs=total)
            ctx.compose(lambda ins, outs: ins[0].get(copy=self.copy), ins=total)


class Broadcast(Program):
    """Task 0 gives its weights to all tasks, and gets the sum of a number of each."""

    WEIGHTS = np.ones(1 << 17)

    def by_hand(self, step):
        self.comm.Bcast(self.WEIGHTS)
        self.comm.reduce(sum(self.WEIGHTS[::512].sum() for _ in range(self.tasks // 2)))

    class Task(Timed):
        def set_epoch(self, ctx, epoch):
            weights, loss = ctx.broadcast("weights"), ctx.reduce("loss")
            if self.id == 0:
                ctx.compose(lambda ins, outs: outs[0].put(Broadcast.WEIGHTS, copy=False), outs=weights)
            ctx.compose(self.judge, weights, loss)
            if self.id == 0:
                ctx.compose(lambda ins, outs: ins[0].get(), loss)

        def judge(self, ins, outs):
            outs[0].put(ins[0].get(copy=False)[::512].sum())


class Server(Program):
    """Two shards of a table of embeddings. In a step each changes 256 rows of the other."""

    SHAPE = 1 << 18, 64
    KEYS, GRADIENT = np.random.default_rng(0).integers(SHAPE[0], size=(64, 256)), np.ones((256, 64), "f4")

    def __init__(self, comm):
        super().__init__(comm, 2)

    @cached_property
    def arrays(self):
        return np.ones(self.SHAPE, "f4"), self.KEYS[0].copy(), self.GRADIENT.copy()

    def by_hand(self, step):
        table, keys, gradient = self.arrays
        self.comm.Sendrecv(self.KEYS[step % 64], self.other, recvbuf=keys, source=self.other)
        self.comm.Sendrecv(self.GRADIENT, self.other, recvbuf=gradient, source=self.other)
        table[keys] -= gradient

    class Task(Timed):
        def init(self, framework):
            self.table = framework.protect("table", np.ones(Server.SHAPE, "f4"))

        def set_epoch(self, ctx, epoch):
            self.epoch, other = epoch, 1 - self.id
            ctx.compose(self.push, outs=[ctx.outbound(other, "keys"), ctx.outbound(other, "gradient")])
            ctx.compose(self.update, [ctx.inbound(other, "keys"), ctx.inbound(other, "gradient")])

        def push(self, ins, outs):
            outs[0].put(Server.KEYS[self.epoch % 64])
            outs[1].put(Server.GRADIENT)

        def update(self, ins, outs):
            self.table[ins[0].get()] -= ins[1].get()


class Uneven(Program):
    """The work of the tasks falls from 16 ms to 1 ms. By hand a rank takes every second one."""

    WORK_S = tuple(0.001 * (16 - task) for task in range(16))

    def __init__(self, comm):
        super().__init__(comm, len(self.WORK_S))

    def by_hand(self, step):
        for work_s in self.WORK_S[self.comm.rank :: 2]:
            time.sleep(work_s)
        self.comm.Barrier()

    class Task(Timed):
        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: time.sleep(Uneven.WORK_S[self.id]))


class Pipeline(Program):
    """Micro-batches pass forward through stages. By hand a rank has the same half of the stages as in the graph."""

    def __init__(self, comm, stages, batches, work_s, nbytes):
        super().__init__(comm, stages)
        self.batches, self.work_s, self.value = batches, work_s, np.zeros(nbytes // 8)

    def by_hand(self, step):
        for _ in range(self.batches):
            if self.comm.rank == 1:
                self.comm.Recv(self.value, 0)
            for _ in range(self.tasks // 2):
                time.sleep(self.work_s)
            if self.comm.rank == 0:
                self.comm.Send(self.value, 1)
        self.comm.Barrier()

    class Task(Timed):
        def set_epoch(self, ctx, epoch):
            before, after = [self.id - 1] * (self.id > 0), [self.id + 1] * (self.id < self.program.tasks - 1)
            for k in range(self.program.batches):
                ctx.compose(self.forward, ctx.inbound(before, k), ctx.outbound(after, k))

        def forward(self, ins, outs):
            time.sleep(self.program.work_s)
            for channel in outs:
                channel.put(self.program.value)
