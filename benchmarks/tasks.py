"""Measure what each further task adds to an epoch, and what a graph costs that alternates between two forms.

    python benchmarks/tasks.py

There are two ranks with 1 to 10,000 tasks each. The tasks form a ring. In a steady graph each task sends 8 bytes to the
next one in every epoch. In an alternating graph it sends to the next one, then to the one before, and so on. Blocks of
epochs with the two graphs alternate within one job, and the fastest block of each counts. Each job runs without
protected state and with 8 bytes of it per task. With `--alone` the tasks run in one process without MPI, and processor
time is measured, which other work on the machine disturbs less.

Before each job the same processors run in a plain loop, without taskgraph. It too slows down once the objects no longer
fit into a cache.

The manual has the fastest epoch of five runs, and the median ratio.
"""

import argparse
import sys
import time
from itertools import pairwise

import numpy as np
from launch import as_ranks, report

import taskgraph as tg

RANKS = 2
TASKS = (1, 4, 16, 64, 256, 1000, 4000, 10000)
FROM = 4
"""The cost of a further task is compared from this number of tasks per rank on."""
WARM_UP = 2


class Node(tg.Task):
    """Sends a value around the ring. Task 0 measures the time of each block of epochs."""

    def __init__(self, block, protects, clock, took):
        self.block, self.protects, self.clock, self.took = block, protects, clock, tg.scratch(took)

    def init(self, framework):
        self.id = framework.task_id
        self.value = np.zeros(1)
        if self.protects:
            self.value = framework.protect("value", self.value)

    def set_epoch(self, ctx, epoch):
        block, within = divmod(epoch, self.block)
        if self.id == 0 and within == 0:
            self.took.append(self.clock())
        source, destination, tag = "left", "right", "up"
        if block % 2 and not within % 2:
            source, destination, tag = "right", "left", "down"
        ctx.compose(self.send, (), ctx.outbound(ctx.neighbors(destination), tag))
        ctx.compose(self.receive, ctx.inbound(ctx.neighbors(source), tag))

    def send(self, ins, outs):
        outs[0].put(self.value)

    def receive(self, ins, outs):
        self.value[0] = ins[0].get()[0]


class Box:
    """Stands for a channel in the plain loop."""

    def __init__(self):
        self.value = np.zeros(1)

    def put(self, value):
        self.value = value.copy()

    def get(self):
        return self.value


def plain_loop(tasks, clock):
    """Return the microseconds that it takes to call the processors of so many tasks, one after the other."""
    nodes = [Node(0, False, clock, []) for _ in range(tasks)]
    boxes = [(Box(),) for _ in range(tasks)]
    for node in nodes:
        node.value = np.zeros(1)
    fastest = float("inf")
    for _ in range(max(20_000 // tasks, 10)):
        begin = clock()
        for node, box in zip(nodes, boxes, strict=True):
            node.send((), box)
            node.receive(box, ())
        fastest = min(fastest, clock() - begin)
    return 1e6 * fastest


def run(tasks, protects, blocks, alone):
    """Run one job. Return its status, and the microseconds of a plain loop and, on the rank of task 0, of an epoch."""
    block = 2 * min(max(2000 // tasks, 5), 200)  # ends with the graph that the next block begins with
    took = []
    clock = time.thread_time if alone else time.perf_counter
    plain = plain_loop(tasks, clock)
    job = tg.Job("tasks", tasks if alone else RANKS * tasks, epochs=2 * (WARM_UP + blocks) * block + 1, progress="off")
    job.set_task_builder(lambda task_id: Node(block, protects, clock, took))
    job.add_topology(tg.topology.Ring())
    status = job.start()
    blocks_us = [1e6 * (end - start) / block for start, end in pairwise(took)][2 * WARM_UP :]
    return status, [plain, *(min(blocks_us[graph::2], default=0.0) for graph in (0, 1))]


def further(us, tasks):
    """Return what each task more than in the job before costs. For the first job this is not a number."""
    before = max((number for number in us if number < tasks), default=None)
    return float("nan") if before is None else (us[tasks] - us[before]) / (tasks - before)


def growth(us):
    """Return how much more a further task costs where it costs most than where it costs least."""
    compared = [further(us, tasks) for tasks in us if tasks > FROM]
    return round(max(compared) / min(compared), 2) if compared else None


def compare(state, numbers, blocks, alone):
    """Run the jobs of one kind of tasks, and print a row for each. Return the status, and the figures to report."""
    steady_us, plain_us, ratios = {}, {}, {}
    for tasks in numbers:
        status, (plain, steady, alternating) = run(tasks, state == "protected", blocks, alone)
        if status:
            return status, {}
        if not steady:  # the figures are on the rank of task 0
            continue
        if not steady_us:
            print(f"\n{state}\ntasks per rank  steady us  alternating  ratio  one more task  in a plain loop")
        steady_us[tasks], plain_us[tasks], ratios[tasks] = steady, plain, alternating / steady
        more, more_plain = further(steady_us, tasks), further(plain_us, tasks)
        row = f"{tasks:14} {steady:10.1f} {alternating:12.1f} {ratios[tasks]:6.2f} {more:14.2f} {more_plain:16.2f}"
        print(row, flush=True)
    if not steady_us:
        return 0, {}
    return 0, {
        "steady_us": {tasks: round(us, 1) for tasks, us in steady_us.items()},
        "alternating_over_steady": {tasks: round(ratio, 2) for tasks, ratio in ratios.items()},
        "one_more_task_most_over_least": growth(steady_us),
        "plain_loop_most_over_least": growth(plain_us),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", type=int, nargs="+", default=TASKS, help="numbers of tasks per rank, ascending")
    parser.add_argument("--blocks", type=int, default=7, help="blocks of epochs with each graph (%(default)s)")
    parser.add_argument("--only", choices=("unprotected", "protected"), help="run only one kind of tasks")
    parser.add_argument("--alone", action="store_true", help="run in one process, without MPI")
    options = parser.parse_args()
    if not options.alone:
        as_ranks(RANKS)
    figures = {}
    for state in (options.only,) if options.only else ("unprotected", "protected"):
        status, figures[state] = compare(state, options.tasks, options.blocks, options.alone)
        if status:
            return status
    if any(figures.values()):
        report(figures)
    return 0


if __name__ == "__main__":
    sys.exit(main())
