"""A graph with protected objects, replicated state, a delay and random numbers, whose tasks raise on request."""

import argparse
import os
import random
import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph.core.protocol import rollback

TASKS, EPOCHS = 6, 30
ERRORS = {"memory": MemoryError("no room"), "exit": SystemExit(3), "usage": tg.UsageError("misused")}

parser = argparse.ArgumentParser()
parser.add_argument("--tasks", type=int, nargs="+", default=[3])
parser.add_argument("--epochs", type=int, nargs="+", default=[])
parser.add_argument("--where", choices=["set_epoch", "processor", "update", "callback"], default="processor")
parser.add_argument("--error", choices=ERRORS, default="memory")
parser.add_argument("--then", choices=["raise", "pass", "hang", "die", "end"], default="raise", help="the second time")
parser.add_argument("--unprotected", type=int, help="this task has state that it does not protect")
parser.add_argument("--pause", type=int, help="seconds before each retry")
args = parser.parse_args()
if args.pause:
    rollback.pause_s = lambda tries: args.pause


def reach(where, task, epoch):
    if where != args.where or task not in args.tasks or epoch not in args.epochs:
        return
    with Path(f"reached-{task}-{epoch}").open("a") as file:
        earlier = file.tell()
        file.write(".")
    if not earlier or args.then == "raise":
        raise ERRORS[args.error]
    if args.then == "hang":
        time.sleep(60)
    if args.then == "die" and earlier == 1:
        os.kill(os.getpid(), 9)


def update(model, total):
    reach("update", 3, model["epoch"])
    model["w"] += np.sin(total)
    model["epoch"] += 1


def announce(task, epoch):
    reach("callback", task, epoch)
    os.write(1, f"called {task} {epoch}\n".encode())


class Node(tg.Task):
    def init(self, framework):
        self.x = framework.protect("x", np.zeros((3, 2), order="F"))
        self.state = framework.protect("state", {"sum": 0.0})
        self.model = framework.replicated("model", lambda: {"w": np.ones(2), "epoch": 0})
        self.count = 0

    def set_epoch(self, ctx, epoch):
        reach("set_epoch", ctx.task_id, epoch)
        total = ctx.allreduce("total")
        ctx.compose(self.give, outs=[total, ctx.outbound((ctx.task_id + 1) % TASKS, "x", delay=2)])
        ctx.update(update, "model", total)
        ctx.compose(self.take, ins=ctx.inbound((ctx.task_id - 1) % TASKS, "x", delay=2))

    def give(self, ins, outs):
        outs[0].put(self.x.sum(axis=0) + self.state["sum"])
        outs[1].put({"x": self.x + self.count})

    def take(self, ins, outs):
        ctx, received = self.ctx, ins[0].get()
        self.x += ctx.rng.random((3, 2)) * self.model["w"] + (0 if received is None else np.cos(received["x"]))
        self.state["sum"] += random.random()
        self.count += ctx.task_id == args.unprotected
        if args.then == "end" and any(Path().glob("reached-*")):
            ctx.shutdown()
        ctx.log(sum=self.state["sum"])
        ctx.on_commit(announce, ctx.task_id, ctx.epoch)
        reach("processor", ctx.task_id, ctx.epoch)

    def exit(self):
        return self.x.sum().hex()


job = tg.Job("raising", TASKS, epochs=EPOCHS, random_streams=True, log="log.csv")
job.set_task_builder(lambda task_id: Node())
status = job.start()
if job.is_main:
    os.write(1, f"result {job.results}\n".encode())
sys.exit(status)
