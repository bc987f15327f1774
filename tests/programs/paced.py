"""A ring of four tasks with sparse updates of a table each. Rank 0 tells where it has taken snapshots.

paced.py --rows 100000 --epochs 300 --kill-at 200
"""

import argparse
import os
import signal
import sys
import time
import zlib
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph import trace

TASKS = 4

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--rows", type=int, default=100_000, help="of each table")
parser.add_argument("--epochs", type=int, default=300)
parser.add_argument("--sleep", type=float, default=0.0, help="seconds in each epoch")
parser.add_argument("--calls", action="store_true", help="print each epoch by on_commit")
parser.add_argument("--committed", action="store_true", help="the tasks override committed")
parser.add_argument("--kill-at", type=int, help="the rank of the last task dies in this epoch, once")
parser.add_argument("--stop-at", type=int, help="it gets SIGUSR1 in this epoch, once")
parser.add_argument("--trace", action="store_true", help="print the boundaries with snapshots, and count their copies")
args = parser.parse_args()


def once(number):
    if not Path("happened").exists():
        Path("happened").touch()
        os.kill(os.getpid(), number)


class Shard(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.table = framework.protect("table", np.zeros((args.rows, 8)))

    def set_epoch(self, ctx, epoch):
        self.ctx = ctx
        ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % TASKS, "row"))
        ctx.compose(self.take, ins=ctx.inbound((self.id - 1) % TASKS, "row"))

    def give(self, ins, outs):
        if self.id == TASKS - 1:
            time.sleep(args.sleep)
            if self.ctx.epoch in (args.kill_at, args.stop_at):
                once(signal.SIGKILL if self.ctx.epoch == args.kill_at else signal.SIGUSR1)
        outs[0].put(self.table[(self.ctx.epoch - 1) * 7 % args.rows] / 2 + self.ctx.rng.random(8))

    def take(self, ins, outs):
        self.table[self.ctx.epoch * 7 % args.rows] += ins[0].get()
        if args.calls and self.id == 0:
            self.ctx.on_commit(print, "call", self.ctx.epoch)

    def exit(self):
        os.write(1, f"result {self.id} {zlib.crc32(self.table)}\n".encode())


class Committing(Shard):
    def committed(self, epoch):
        pass


class Tracer:
    def __init__(self):
        self.epoch, self.boundaries, self.messages = -1, [], 0

    def __call__(self, point, detail):
        if point == "epoch":
            self.epoch = detail
        elif point == "snapshot.complete":
            self.boundaries.append(self.epoch + 1)
        elif point == "replicate.sent":
            self.messages += 1
        elif point == "exit":
            os.write(1, f"messages {self.messages}\nsnapshots {' '.join(map(str, self.boundaries))}\n".encode())


if args.trace and os.environ.get("OMPI_COMM_WORLD_RANK") == "0":
    trace.hook = Tracer()
job = tg.Job("paced", TASKS, epochs=args.epochs, progress="off", inputs=args.rows)
job.set_task_builder(lambda task_id: Committing() if args.committed else Shard())
sys.exit(job.start())
