"""Tasks that gossip, for `taskgraph chaos`: another random graph each epoch, views as values, results written once.

    taskgraph chaos --output gossip-out -- mpirun --with-ft ulfm -n 6 python tests/programs/gossip.py

What is sent are rows, columns and reversed parts of one scratch array, which is overwritten at once. Each task writes a
line an epoch into a file of its own, and now and then an array; task 0 prints.
"""

import argparse
import pickle
import sys
from pathlib import Path

import numpy as np

import taskgraph as tg

OUT = Path("gossip-out")


def friends(epoch, num_tasks):
    """Return whom each task talks to: pairs drawn anew each epoch, the same everywhere."""
    rng = np.random.default_rng(epoch)
    return rng.random((num_tasks, num_tasks)) < 2.5 / num_tasks


def views(scratch):
    """Return parts of an array that do not own their memory, small and large ones."""
    flat = scratch.reshape(-1)
    return (
        scratch[1],
        scratch[:, 2],
        scratch[::-1, :5],
        flat[3:9],
        flat[::7],
        scratch[:],
        scratch.T,
        scratch[0, 0, None],
    )


class Gossip(tg.Task):
    def init(self, framework):
        self.id, self.num_tasks = framework.task_id, framework.num_tasks
        self.heard = framework.protect("heard", np.zeros(64))
        self.scratch = np.zeros((32, 64))
        self.news = {"from": set(), "last": None}
        framework.protect("news", save=lambda: pickle.dumps(self.news), load=self.load)
        OUT.mkdir(exist_ok=True)

    def load(self, data):
        self.news = pickle.loads(data)

    def set_epoch(self, ctx, epoch):
        self.ctx = ctx
        graph = friends(epoch, self.num_tasks)
        ctx.compose(self.tell, outs=ctx.outbound(np.flatnonzero(graph[self.id]).tolist(), epoch % 3))
        ctx.compose(self.listen, ins=ctx.inbound(np.flatnonzero(graph[:, self.id]).tolist(), epoch % 3))

    def tell(self, ins, outs):
        self.scratch[:] = self.ctx.rng.random(self.scratch.shape) + self.heard
        for channel in outs:
            parts = views(self.scratch)
            channel.put(parts[(channel.task + self.ctx.epoch) % len(parts)])
        self.scratch[:] = -1

    def listen(self, ins, outs):
        for channel in ins:
            value = channel.get()
            self.heard[: min(64, value.size)] += value.reshape(-1)[:64] / 4
            self.news["from"].add(f"task {channel.task}")
        self.heard %= 1
        self.news["last"] = {"epoch": self.ctx.epoch, "sum": float(self.heard.sum())}
        self.ctx.on_commit(self.write, self.ctx.epoch, self.heard)
        if self.id == 0:
            self.ctx.on_commit(print, f"epoch {self.ctx.epoch}: {self.heard.sum():.6f}")

    def write(self, epoch, heard):
        with (OUT / f"{self.id}.csv").open("a") as file:
            file.write(f"{epoch},{heard.sum()!r}\n")
        if epoch % 5 == self.id % 5:
            np.save(OUT / f"{self.id}-{epoch}.npy", heard)

    def exit(self):
        print(f"task {self.id} heard of {sorted(self.news['from'])}, at last {self.heard.sum()!r}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tasks", type=int, default=9, help="number of tasks (%(default)s)")
    parser.add_argument("--epochs", type=int, default=20, help="epochs (%(default)s)")
    parser.add_argument("--every", type=int, help="epochs between two snapshots (they are paced)")
    options = parser.parse_args()

    job = tg.Job("gossip", options.tasks, epochs=options.epochs, protect_every=options.every)
    job.set_task_builder(lambda task_id: Gossip())
    return job.start()


if __name__ == "__main__":
    sys.exit(main())
