"""Task 0 feeds task 1, which logs each epoch through on_commit. The options say how the job ends."""

import argparse
import sys
import time

import taskgraph as tg

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=300)
parser.add_argument("--sleep", type=float, default=0.002)
for option in "--call-ends", "--committed-ends", "--epoch-ends", "--raises":
    parser.add_argument(option, type=int)
ARGS = parser.parse_args()


class Source(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: outs[0].put(1), outs=ctx.outbound(1, "item"))


class Sink(tg.Task):
    def init(self, framework):
        self.count = framework.protect("count", 0)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.work, ins=ctx.inbound(0, "item"))

    def work(self, ins, outs):
        time.sleep(ARGS.sleep)
        self.count += ins[0].get()
        self.ctx.on_commit(self.log, self.ctx.epoch)
        if self.ctx.epoch == ARGS.epoch_ends:
            self.ctx.shutdown()
        if self.ctx.epoch == ARGS.raises:
            raise FloatingPointError("the loss is not finite")

    def log(self, epoch):
        with open("log.txt", "a") as file:
            print(epoch, file=file)
        if epoch == ARGS.call_ends:
            self.ctx.shutdown()

    def exit(self):
        return int(self.count)


class Committing(Sink):
    def committed(self, epoch):
        if epoch == ARGS.committed_ends:
            self.ctx.shutdown()


job = tg.Job("callbacks", num_tasks=2, epochs=ARGS.epochs, inputs=0)
job.set_task_builder(lambda task_id: (Committing if ARGS.committed_ends else Sink)() if task_id else Source())
status = job.start()
if job.is_main:
    print(job.results[1])
sys.exit(status)
