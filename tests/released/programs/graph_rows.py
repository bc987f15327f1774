"""A task whose protected lists hold many records: some from `init`, and some from its epochs."""

import sys
import zlib
from dataclasses import dataclass

import numpy as np
from sample import reached, report

import taskgraph as tg


@dataclass
class Particle:
    mass: float
    position: np.ndarray


class Logger(tg.Task):
    def init(self, framework):
        self.particles = framework.protect("particles", [Particle(at / 4, np.full(2, at)) for at in range(70)])
        self.log = framework.protect("log", {"rows": [], "by epoch": {}, "plain": []})

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        epoch = self.ctx.epoch
        reached(0, epoch)
        self.particles[epoch].position += epoch
        for at in range(20):
            row = {"loss": np.float64(at / 8), "more": [np.float32(at), np.int64(epoch), np.int32(at), np.True_]}
            self.log["rows"].append(row | {"plain": (None, "text", b"bytes", float("nan"), True, at)})
            self.log["plain"].append({"epoch": epoch, "loss": np.float64(at), "pair": (at, at / 3)})
            self.log["by epoch"][epoch, at] = self.particles[at] if at else row["more"]

    def exit(self):
        numbers = [float(row["loss"] + sum(row["more"])) for row in self.log["rows"]]
        positions = [one.position.tolist() for one in self.particles]
        report([zlib.crc32(repr((numbers, positions, [row["pair"] for row in self.log["plain"]])).encode()), self.log["by epoch"][2, 0] is self.log["rows"][40]["more"]])


job = tg.Job("graph_rows", 1, epochs=8)
job.set_task_builder(lambda task: Logger())
sys.exit(job.start())
