"""A sharded parameter server: workers learn a table of embeddings, of which each step touches a few rows.

    Worker --- the ids of its batch ---> Shard       row r of the table lies on shard r % SHARDS
           <-- those rows --------------
           --- their gradients -------->

Items that share a hidden topic appear in pairs, and the product of their embeddings learns to tell that. The table is
large and changes little, so its snapshots are rare, and only the changed blocks reach a backup. The result is compared
with that of the same steps in plain NumPy.

    mpirun -n 4 python examples/embeddings.py
"""

import sys
import zlib

import numpy as np
from scipy.special import expit

import taskgraph as tg

SHARDS, WORKERS = range(3), range(3, 7)
ITEMS, WIDTH, TOPICS, PAIRS, STEPS, RATE = 30_000, 16, 4, 256, 300, 0.2


def first_table():
    return np.random.default_rng(0).normal(scale=0.1, size=(ITEMS, WIDTH))


def batch(worker, step):
    """Return the ids of some pairs of items. A few items are popular, and most are rare."""
    return (ITEMS * np.random.default_rng([worker, step]).random((2, PAIRS)) ** 8).astype(int)


def logits_and_labels(ids, rows):
    return (rows[0] * rows[1]).sum(axis=1), ids[0] % TOPICS == ids[1] % TOPICS


def gradient(ids, rows):
    logits, labels = logits_and_labels(ids, rows)
    return (expit(logits) - labels)[:, None] * rows[::-1] / np.sqrt(np.bincount(ids.ravel())[ids, None])


class Shard(tg.Task):
    def init(self, framework):
        self.rows = first_table()[framework.task_id :: len(SHARDS)].copy()

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.serve, ins=ctx.inbound(WORKERS, "ids"), outs=ctx.outbound(WORKERS, "rows"))
        ctx.compose(self.update, ins=ctx.inbound(WORKERS, "gradients"))

    def serve(self, ins, outs):
        self.asked = [channel.get() // len(SHARDS) for channel in ins]
        for places, channel in zip(self.asked, outs, strict=True):
            channel.put(self.rows[places])

    def update(self, ins, outs):
        for places, channel in zip(self.asked, ins, strict=True):
            np.subtract.at(self.rows, places, RATE * channel.get())

    def exit(self):
        return self.rows


class Worker(tg.Task):
    def set_epoch(self, ctx, epoch):
        self.ids = batch(ctx.task_id, epoch)
        self.of_shard = [self.ids % len(SHARDS) == shard for shard in SHARDS]
        ctx.compose(self.pull, outs=ctx.outbound(SHARDS, "ids"))
        ctx.compose(self.push, ins=ctx.inbound(SHARDS, "rows"), outs=ctx.outbound(SHARDS, "gradients"))

    def pull(self, ins, outs):
        for mask, channel in zip(self.of_shard, outs, strict=True):
            channel.put(self.ids[mask])

    def push(self, ins, outs):
        rows = np.empty((*self.ids.shape, WIDTH))
        for mask, channel in zip(self.of_shard, ins, strict=True):
            rows[mask] = channel.get()
        gradients = gradient(self.ids, rows)
        for mask, channel in zip(self.of_shard, outs, strict=True):
            channel.put(gradients[mask])


def check(table):
    theirs = first_table()
    for step in range(STEPS):
        batches = [batch(worker, step) for worker in WORKERS]
        for ids, gradients in [(ids, gradient(ids, theirs[ids])) for ids in batches]:
            np.subtract.at(theirs, ids, RATE * gradients)
    np.testing.assert_allclose(table, theirs, atol=1e-9)
    unseen = np.hstack([batch(worker, STEPS) for worker in WORKERS])
    logits, labels = logits_and_labels(unseen, table[unseen])
    loss = np.mean(np.logaddexp(0, logits) - labels * logits)
    print(f"embeddings: loss {loss:.3f}, with the table of plain NumPy; checksum {zlib.crc32(table.data):08x}")


if __name__ == "__main__":
    job = tg.Job("embeddings", len(SHARDS) + len(WORKERS), epochs=STEPS)
    job.set_task_builder(lambda task_id: Shard() if task_id in SHARDS else Worker())
    status = job.start()
    if job.is_main:
        check(np.stack([job.results[shard] for shard in SHARDS], axis=1).reshape(ITEMS, WIDTH))
    sys.exit(status)
