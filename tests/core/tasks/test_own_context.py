"""A task finds its context in `self.ctx`, unless it uses that name itself."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import taskgraph as tg
from tests.helpers.jobs import job_of, on_any_ranks, run


class Asking(tg.Task):
    def init(self, framework):
        self.seen = framework.protect("seen", [("init", self.ctx.task_id, self.ctx.num_tasks)], copy=False)

    def set_epoch(self, ctx, epoch):
        assert self.ctx is ctx
        ctx.compose(lambda ins, outs: self.seen.append((self.ctx.epoch, self.ctx.task_id, self.ctx.num_tasks)))

    def committed(self, epoch):
        assert self.ctx.num_tasks == 3

    def exit(self):
        return [*self.seen, ("exit", self.ctx.task_id, self.ctx.num_tasks)]


@on_any_ranks
def test_each_method_knows_its_task_and_processors_know_their_epoch(ranks):
    job = job_of(Asking(), Asking(), Asking(), epochs=2, strict=True)
    assert tg.testing.run(job, ranks=ranks) == 0
    assert job.results == [[(when, task, 3) for when in ("init", 0, 1, "exit")] for task in range(3)]


def test_a_program_may_use_the_names_for_its_own_values():
    @dataclass
    class Own(tg.Task):
        ctx: str
        other: int

        def set_epoch(self, ctx, epoch):
            ctx.task_id, ctx.num_tasks = "mine", None
            ctx.compose(lambda ins, outs: outs[0].put(1), outs=ctx.outbound(0, "x"))
            ctx.compose(lambda ins, outs: None, ins=ctx.inbound(0, "x"))

        def exit(self):
            return self.ctx

    job = job_of(Own("a device", 1), epochs=2)
    assert (job.start(), job.results) == (0, ["a device"])


def test_what_belongs_to_an_epoch_is_refused_outside_of_it():
    class Late(tg.Task):
        def set_epoch(self, ctx, epoch):
            ctx.on_commit(self.report)

        def report(self):
            print(self.ctx.epoch)

    with pytest.raises(tg.UsageError, match="task 0 uses self.ctx.epoch outside an epoch.* as arguments"):
        run(Late())


def test_one_object_for_several_tasks_has_no_context():
    class Stateless(tg.Task):
        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.ctx.task_id)

    with pytest.raises(tg.UsageError, match="same object for several tasks"):
        run(*[Stateless()] * 2)
