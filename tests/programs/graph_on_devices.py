"""Six tasks keep every kind of state on the device of their process, and check that all tensors are there."""

import os
import sys

import gpu
import torch

import taskgraph as tg

TASKS, EPOCHS, WIDTH = 6, 10, 100_000
RANK = int(os.environ.get("OMPI_COMM_WORLD_RANK", 0))


def here(tensor):
    assert tensor.device == torch.device(gpu.OWN.type, RANK % gpu.COUNT), (tensor.device, RANK)
    return tensor


def descend(model, rows, total):
    here(model["w"]).add_(torch.stack([here(row) for row in rows]) * 0.3 - here(total) * 0.1)


class Shard(tg.Task):
    def init(self, framework):
        assert framework.is_primary, "a backup would take memory on the device"
        device = self.device = framework.device
        self.data = torch.linspace(0, 1 / (1 + framework.task_id), WIDTH).to(device)
        self.own = framework.protect("own", {"old": torch.zeros(3, device=device), "device": device})
        self.model = framework.replicated("model", lambda: {"w": torch.ones(TASKS, WIDTH, device=device), "on": device})

    def set_epoch(self, ctx, epoch):
        row, rows, total = ctx.reduce_scatter("row"), ctx.allgather("rows"), ctx.allreduce("total")
        late = ctx.allreduce("late", delay=2)
        ctx.compose(self.give, outs=(row, total, late))
        ctx.compose(self.take, ins=(row, late), outs=rows)
        ctx.update(descend, "model", (rows, total))

    def give(self, ins, outs):
        if f"{RANK} in {self.ctx.epoch}" == os.environ.get("BREAKS"):
            gpu.fail()
        assert self.own["device"] == self.model["on"] == self.device
        gradient = self.model["w"] * self.data
        outs[0].put(gradient)
        outs[1].put(gradient, copy=False)
        outs[2].put(here(self.own["old"]))

    def take(self, ins, outs):
        row, late = here(ins[0].get()), ins[1].get()
        self.own["new"] = here(self.own.get("new", row))[-3:] + (0 if late is None else here(late))
        self.own["old"] += self.own["new"]
        outs[0].put(row)

    def exit(self):
        return self.own["old"].tolist(), self.model["w"].cpu().view(torch.int32).sum().item()


job = tg.Job("devices", TASKS, epochs=EPOCHS, protect_every=1, strict=True)
job.set_task_builder(lambda task_id: Shard())
status = job.start()
if job.is_main:
    print(job.results)
sys.exit(status)
