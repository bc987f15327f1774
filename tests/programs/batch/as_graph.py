"""`plain.results` as a graph."""

import sys

import plain

import taskgraph as tg

EPOCHS, SECONDS, SIZE = plain.arguments()
PACE = tg.scratch([SECONDS])  # a test may resume the same computation without the pauses


class Cell(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.u = framework.protect("u", plain.first(self.id, SIZE))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.give, outs=ctx.outbound(ctx.neighbors("right"), "edge"))
        ctx.compose(self.take, ins=ctx.inbound(ctx.neighbors("left"), "edge"))

    def give(self, ins, outs):
        if self.id == 0:
            plain.begin(self.ctx.epoch, *PACE)
        outs[0].put(self.u[:500])

    def take(self, ins, outs):
        plain.advance(self.u, ins[0].get(), self.ctx.epoch)

    def exit(self):
        return plain.digest(self.u)


job = tg.Job("cells", num_tasks=plain.CELLS, epochs=EPOCHS)
job.set_task_builder(lambda task_id: Cell())
job.add_topology(tg.topology.Ring())
status = job.start()
if job.is_main:
    print(*plain.lines(job.results), sep="\n")
sys.exit(status)
