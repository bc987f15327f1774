"""A task may keep its context and its channels, wherever in its state."""

import taskgraph as tg


class Keeper(tg.Task):
    def __init__(self, results):
        self.results = tg.scratch(results)

    def init(self, framework):
        self.kept, self.total = None, 1.0

    def set_epoch(self, ctx, epoch):
        if self.kept is None:
            others = [task for task in range(3) if task != ctx.task_id]
            self.ctx, self.log = ctx, ctx.log
            self.collectives = [
                ctx.allreduce("sum"),
                ctx.allreduce("max", max, delay=1),
                ctx.allreduce(("own", 1), lambda a, b: a - b / 2),
            ]
            if ctx.task_id != 1:
                self.collectives += [ctx.allreduce("some", among=[0, 2])]
            self.kept = {"ins": ctx.inbound(others, "x", delay=2), "outs": tuple(ctx.outbound(others, "x", delay=2))}
            self.gets = [one.get for one in self.kept["ins"]]
            self.ends = [one.inbound for one in self.collectives]
        ctx.compose(self.give, outs=[*self.kept["outs"], *self.collectives])
        ctx.compose(self.take, ins=[*self.kept["ins"], *self.collectives])

    def give(self, ins, outs):
        for channel in outs:
            channel.put(self.total + self.ctx.task_id)

    def take(self, ins, outs):
        values = [get() for get in self.gets] + [end.get() for end in self.ends]
        self.total = sum(filter(None, values)) / 3 + self.ctx.epoch + self.ctx.rng.random()
        self.log(total=self.total)

    def exit(self):
        self.results[self.ctx.task_id] = self.total, self.ctx.epoch, self.ctx.rng.random()


def run(epochs=6, **options):
    results = {}
    job = tg.Job("kept", num_tasks=3, epochs=epochs, **options)
    job.set_task_builder(lambda task: Keeper(results))
    assert job.start() == 0
    return results


def test_they_work_on_after_each_restore():
    assert run(rehearse=1) == run()


def test_they_work_on_after_a_checkpoint_that_a_reader_opens_too(tmp_path):
    first = run(3, checkpoint=tmp_path)
    assert tg.load_checkpoint(tmp_path)[0]["total"] == first[0][0]
    assert tg.load_checkpoint(tmp_path)[0]["kept"]["ins"] == [None, None]
    assert run(checkpoint=tmp_path) == run()
