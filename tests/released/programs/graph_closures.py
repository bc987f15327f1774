"""A task that makes code in an epoch: a lambda, a closure, an object of a local class, and a call of `on_commit`."""

import sys

from sample import reached, report

import taskgraph as tg


def counter(count):
    def advance(by):
        nonlocal count
        count += sum(one for one in range(by))
        return count

    return advance


def scaler(factor):
    class Scaler:
        def apply(self, values):
            return [factor * value for value in values]

    return Scaler()


class Node(tg.Task):
    def init(self, framework):
        self.x, self.rules = 1, None

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        epoch = self.ctx.epoch
        reached(0, epoch)
        if epoch == 1:
            self.rules = (lambda x: x * 3 % 1009, lambda x: x + epoch), counter(2), scaler(2)
        if epoch >= 1:
            (first, second), advance, scale = self.rules
            self.x = sum(scale.apply([first(self.x), second(self.x), advance(epoch)]))
        self.ctx.on_commit(lambda: epoch)

    def exit(self):
        report(self.x)


job = tg.Job("graph_closures", 1, epochs=10)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
