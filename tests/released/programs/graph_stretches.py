"""A task whose lists have long stretches of numbers, tuples and dictionaries that are alike."""

import sys
import zlib

from sample import reached, report

import taskgraph as tg


class Logger(tg.Task):
    def init(self, framework):
        self.losses, self.pairs, self.rows = [], [], ["first"]

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        epoch = self.ctx.epoch
        reached(0, epoch)
        self.losses += [epoch + at / 8 for at in range(200)]
        self.pairs += [(at, -at / 4) for at in range(20)]
        self.rows += [{"epoch": epoch, "loss": at / 2} for at in range(100)]

    def exit(self):
        report(zlib.crc32(repr((self.losses, self.pairs, self.rows)).encode()))


job = tg.Job("graph_stretches", 1, epochs=8)
job.set_task_builder(lambda task: Logger())
sys.exit(job.start())
