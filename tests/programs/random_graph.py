"""Random graphs with delays and late tasks, each compared with a plain loop.

The graph changes every few epochs, and the job ends after a number of epochs, or because tasks call ``shutdown``.

    mpirun -n 4 python tests/programs/random_graph.py --seeds 1 2 3 --lookaheads 0 1 8
    taskgraph chaos -- mpirun -n 4 python tests/programs/random_graph.py --end one --lookaheads 8 --epochs 300
    taskgraph chaos -- mpirun -n 4 python tests/programs/random_graph.py --floods --epochs 20
"""

import argparse
import functools
import os
import random
import signal
import sys
import time
import zlib
from typing import NamedTuple

import numpy as np

import taskgraph as tg

KINDS = ("channel",) * 8 + ("allreduce", "reduce", "broadcast", "allgather", "reduce_scatter", "scatter", "exchange")
DELAYS = (0, 0, 1, 2, 5)
ENDS = ("epochs", "one", "all", "several")
STATUS = 0
LAYERS, BURST, FLOOD_SIZE = 200, 150, 2000  # either flood has more MPI messages than Open MPI has fragments

parser = argparse.ArgumentParser()
parser.add_argument("--seeds", type=int, nargs="+", default=[0])
parser.add_argument("--lookaheads", type=int, nargs="+", default=[8])
parser.add_argument("--epochs", type=int, default=40)
parser.add_argument("--end", choices=ENDS, help="who calls shutdown; by default the seed decides")
parser.add_argument("--sleep", type=float, default=0.003, help="seconds that a late task sleeps")
parser.add_argument("--slow-tasks", type=int, nargs="+", default=[], help="always late, so that balance moves tasks")
parser.add_argument("--stop-at", type=int, help="task 0 sends itself SIGUSR1 in this epoch")
parser.add_argument("--floods", action="store_true", help="add values of many arrays, and bursts of delayed values")
parser.add_argument("--groups", action="store_true", help="use more tasks, in groups with replicated state")
args = parser.parse_args()


class Link(NamedTuple):
    """A channel from the first of the tasks to the second, or a collective among them."""

    kind: str
    tag: int
    delay: int
    tasks: tuple[int, ...]
    layers: int = 0

    @property
    def senders(self):
        return self.tasks[:1] if self.kind in ("channel", "broadcast", "scatter") else self.tasks

    @property
    def receivers(self):
        return {"channel": self.tasks[1:], "reduce": self.tasks[:1]}.get(self.kind, self.tasks)

    def ends(self, ctx, *, sends):
        if self.kind == "channel":
            make, other = (ctx.outbound, self.tasks[1]) if sends else (ctx.inbound, self.tasks[0])
            return make(other, self.tag, delay=self.delay)
        root = {"root": self.tasks[0]} if self.kind in ("reduce", "broadcast", "scatter") else {}
        return getattr(ctx, self.kind)(self.tag, among=self.tasks, delay=self.delay, **root)

    def sent(self, sender, x):
        if self.layers:
            return {layer: x + layer for layer in range(self.layers)}
        if self.kind == "exchange":
            return {task: x + task for task in self.tasks if (x[0] + task) % 2}
        return np.stack([x + task for task in self.tasks]) if "scatter" in self.kind else x + sender

    def received(self, receiver, states):
        """Return what the plain loop delivers. The values are integers, so the order of a sum does not matter."""
        values = {sender: self.sent(sender, states[sender]) for sender in self.senders}
        if self.kind == "exchange":
            return {sender: value[receiver] for sender, value in values.items() if receiver in value}
        if self.layers:
            return values[self.tasks[0]]
        if self.kind == "allgather":
            return list(values.values())
        total = sum(values.values())
        return total[self.tasks.index(receiver)] if "scatter" in self.kind else total


class Graph:
    def __init__(self, seed):
        rng = random.Random(seed)
        self.seed, self.tasks, self.period = seed, rng.randint(3, 7), rng.choice([1, 7, 1000])
        self.size = FLOOD_SIZE if args.floods else rng.choice([3, 3, 40_000])
        self.end = args.end or ENDS[seed % len(ENDS)]
        self.epochs = args.epochs - rng.randrange(8)
        self.ender = rng.randrange(self.tasks)
        self.groups = {}
        if args.groups:
            self.tasks += rng.randint(1, 7)
            sizes = [rng.choice([2, rng.randint(2, self.tasks), self.tasks]) for _ in range(rng.randint(1, 3))]
            self.groups = {f"w{at}": sorted(rng.sample(range(self.tasks), size)) for at, size in enumerate(sizes)}
        self._links = functools.cache(self._drawn)

    def _drawn(self, phase):
        rng = random.Random(f"{self.seed} {phase}")
        links = []
        for tag in range(rng.randint(2, 10)):
            kind = rng.choice(KINDS)
            tasks = rng.sample(range(self.tasks), 2 if kind == "channel" else rng.randint(2, self.tasks))
            links.append(Link(kind, tag, rng.choice(DELAYS), tuple(tasks if kind == "channel" else sorted(tasks))))
        if args.floods:
            source, destination, partner = rng.sample(range(self.tasks), 3)
            links.append(Link("channel", len(links), rng.choice(DELAYS), (source, destination), LAYERS))
            links += [Link("channel", len(links) + number, 2, (destination, partner)) for number in range(BURST)]
        return links

    def groups_of(self, task):
        return {name: group for name, group in self.groups.items() if task in group}

    def sent_in(self, epoch):
        return self._links(epoch // self.period)

    def due_in(self, epoch):
        """Return the links that are read in an epoch. Those of epoch 0 are read from the start, and give None."""
        return [link for d in sorted(set(DELAYS)) for link in self.sent_in(max(epoch - d, 0)) if link.delay == d]

    def status_asked(self, task, epoch):
        """Return the status with which a task calls ``shutdown`` in an epoch, or None. Later calls must not count."""
        beyond = epoch + 1 - self.epochs
        if beyond == 0 and (self.end == "all" or (self.end != "epochs" and task == self.ender)):
            return STATUS
        return 9 if self.end == "several" and beyond == 1 + task % 3 else None

    def plain_loop(self):
        history = [[first(task, self.size) for task in range(self.tasks)]]
        replicated = {name: first(0, self.size) for name in self.groups}
        for epoch in range(self.epochs):
            for name, group in self.groups.items():
                absorb(replicated[name], sum(history[epoch][task] for task in group))
            history.append([])
            for task, x in enumerate(history[epoch]):
                links = [link for link in self.due_in(epoch) if task in link.receivers]
                values = [
                    link.received(task, history[epoch - link.delay]) if epoch >= link.delay else None for link in links
                ]
                history[-1].append(mixed(x, values + [replicated[name] for name in self.groups_of(task)]))
        return history[-1]


def first(task, size):
    return np.arange(size, dtype=np.int64) * (task + 1)


def mixed(x, values):
    for value in values:
        parts = [*value, *value.values()] if isinstance(value, dict) else value if isinstance(value, list) else [value]
        for part in parts:
            x = (31 * x + (7 if part is None else part)) % 1_000_003
    return (3 * x + 1) % 1_000_003


def absorb(replicated, total):
    replicated[:] = mixed(replicated, [total])


class Node(tg.Task):
    def __init__(self, graph):
        self.graph = graph

    def init(self, framework):
        self.x = framework.protect("x", first(framework.task_id, self.graph.size))
        build, groups = functools.partial(first, 0, self.graph.size), self.graph.groups_of(framework.task_id)
        self.replicated = [framework.replicated(name, build, among=group) for name, group in groups.items()]

    def set_epoch(self, ctx, epoch):
        sent = [link for link in self.graph.sent_in(epoch) if ctx.task_id in link.senders]
        due = [link for link in self.graph.due_in(epoch) if ctx.task_id in link.receivers]
        ctx.compose(functools.partial(self.send, sent), outs=[link.ends(ctx, sends=True) for link in sent])
        for name, group in self.graph.groups_of(ctx.task_id).items():
            total = ctx.allreduce(name, among=group)
            ctx.compose(self.contribute, outs=total)
            ctx.update(absorb, name, total)
        ctx.compose(self.update, ins=[link.ends(ctx, sends=False) for link in due])

    def send(self, links, ins, outs):
        task, epoch = self.ctx.task_id, self.ctx.epoch
        if task in args.slow_tasks or hash((task, epoch, self.graph.seed)) % 8 == 0:
            time.sleep(args.sleep)
        if (task, epoch) == (0, args.stop_at):
            os.kill(os.getpid(), signal.SIGUSR1)
        for link, out in zip(links, outs, strict=True):
            out.put(link.sent(task, self.x), copy=link.tag % 2 == 0)

    def contribute(self, ins, outs):
        outs[0].put(self.x)

    def update(self, ins, outs):
        if self.graph.end == "several" and self.ctx.epoch > self.graph.epochs and self.ctx.task_id == 0:
            raise ValueError("this epoch is beyond the end of the job, so this error does not count")
        self.x[:] = mixed(self.x, [channel.get() for channel in ins] + self.replicated)
        if (status := self.graph.status_asked(self.ctx.task_id, self.ctx.epoch)) is not None:
            self.ctx.shutdown(status)

    def exit(self):
        return self.x


for seed in args.seeds:
    graph = Graph(seed)
    for lookahead in args.lookaheads:
        epochs = graph.epochs if graph.end == "epochs" else None
        job = tg.Job(f"random-{seed}-{lookahead}", graph.tasks, epochs=epochs, lookahead=lookahead)
        job.set_task_builder(lambda task_id, graph=graph: Node(graph))
        if (status := job.start()) != STATUS:
            sys.exit(status)
        if job.is_main:
            verdict = "right" if np.array_equal(job.results, graph.plain_loop()) else "wrong"
            print(f"seed {seed}, lookahead {lookahead}: {zlib.crc32(np.array(job.results)):08x} {verdict}", flush=True)
