"""A ring with values and state of any size, as a graph or under ``tg.run``. Each job prints a digest of its result.

`expected` computes that digest with NumPy alone. The length of the values changes from epoch to epoch, so that a
message which is cut short, or left over from an earlier epoch, changes the result.
"""

import argparse
import hashlib
import sys
import time

import numpy as np

TASKS = 4
MARKS = 40  # lines that show the progress of a job


def options(words):
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["graph", "run"], default="graph")
    parser.add_argument("--size", type=int, default=200_000, help="of a state and of the longest value, in items")
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument("--sleep", type=float, default=0.0, help="in each epoch, in seconds")
    parser.add_argument("--jobs", type=int, default=1)
    return parser.parse_args(list(map(str, words)))


def first(task, given):
    return np.arange(given.size, dtype=np.uint64) + task


def edge(state, epoch):
    return state[: max(len(state) >> 3 * (epoch % 4), 1)]


def mix(state, left, right):
    state *= 3
    state[: len(left)] += left + 7 * right


def digest(states):
    return "result " + hashlib.sha256(np.concatenate(states)).hexdigest()[:16]


def expected(words):
    given = options(words)
    states = [first(task, given) for task in range(TASKS)]
    for epoch in range(given.epochs):
        edges = [edge(state, epoch).copy() for state in states]
        for task, state in enumerate(states):
            mix(state, edges[task - 1], edges[(task + 1) % TASKS])
    return [digest(states)] * given.jobs


def begin(task, epoch):
    if task == 0 and epoch % -(-given.epochs // MARKS) == 0:
        print(f"mark {epoch * MARKS // given.epochs}", flush=True)
    if given.sleep:
        time.sleep(given.sleep)


def as_loop(comm):
    state = first(comm.rank, given)
    left, right = (comm.rank - 1) % TASKS, (comm.rank + 1) % TASKS
    for epoch in comm.steps(given.epochs):
        begin(comm.rank, epoch)
        from_left, from_right = np.empty_like(edge(state, epoch)), np.empty_like(edge(state, epoch))
        comm.Sendrecv(edge(state, epoch), dest=right, recvbuf=from_left, source=left)
        comm.Sendrecv(edge(state, epoch), dest=left, recvbuf=from_right, source=right)
        mix(state, from_left, from_right)
    return comm.gather(state)


def as_graph(name):
    class Strip(tg.Task):
        def init(self, framework):
            self.number = framework.task_id
            self.state = framework.protect("state", first(framework.task_id, given))

        def set_epoch(self, ctx, epoch):
            self.epoch = epoch
            sides = ctx.neighbors("left") + ctx.neighbors("right")
            ctx.compose(self.give, outs=ctx.outbound(sides, "edge"))
            ctx.compose(self.take, ins=ctx.inbound(sides, "edge"))

        def give(self, ins, outs):
            outs[0].put(edge(self.state, self.epoch))
            outs[1].put(edge(self.state, self.epoch).copy(), copy=False)
            begin(self.number, self.epoch)

        def take(self, ins, outs):
            mix(self.state, ins[0].get(), ins[1].get())

        def exit(self):
            return self.state

    job = tg.Job(name, num_tasks=TASKS, epochs=given.epochs)
    job.set_task_builder(lambda task_id: Strip())
    job.add_topology(tg.topology.Ring())
    if status := job.start():
        sys.exit(status)
    return [job.results[task] for task in range(TASKS)] if job.is_main else None


if __name__ == "__main__":
    import taskgraph as tg

    given = options(sys.argv[1:])
    for number in range(given.jobs):
        name = f"ring{number}"
        states = as_graph(name) if given.kind == "graph" else tg.run(as_loop, tasks=TASKS, name=name)
        if states is not None:
            print(digest(states), flush=True)
        del states
