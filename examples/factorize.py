"""Factorize a matrix over a grid of tasks: X = W H^T with nonnegative W and H, by Lee and Seung's updates.

Task (i, j) has the block X[i, j], and a copy of the two slices W[i] and H[j] that it needs. No task has a whole factor:

            H[0]     H[1]
    W[0]   task 0   task 1      W[i] *= sum over j of X[i, j] H[j]  /  W[i] (sum over j of H[j]^T H[j])
    W[1]   task 2   task 3
    W[2]   task 4   task 5      and then the same for H, with rows and columns exchanged

So an epoch has one exchange along the rows of the grid, and one along its columns. The last epoch has another graph,
which collects the factors. They are compared with those of scikit-learn.

    mpirun -n 4 python examples/factorize.py
"""

import sys
import zlib
from functools import partial

import numpy as np
from sklearn.datasets import load_digits
from sklearn.decomposition import NMF

import taskgraph as tg

ROWS, COLUMNS, RANK, UPDATES = 3, 2, 10, 200
GRID = np.arange(ROWS * COLUMNS).reshape(ROWS, COLUMNS)

X = load_digits().data
W0, H0 = (np.random.default_rng(length).random((length, RANK)) for length in X.shape)


class Block(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        i, j = divmod(self.id, COLUMNS)
        self.x = np.array_split(np.array_split(X, ROWS)[i], COLUMNS, axis=1)[j]  # never changes: not protected
        self.w = framework.protect("w", np.array_split(W0, ROWS)[i])
        self.h = framework.protect("h", np.array_split(H0, COLUMNS)[j])

    def set_epoch(self, ctx, epoch):
        if epoch < UPDATES:
            compose_update(ctx, ctx.neighbors("row"), "w", self.x, self.w, self.h)
            compose_update(ctx, ctx.neighbors("column"), "h", self.x.T, self.h, self.w)
            return
        ctx.compose(self.hand_in, outs=ctx.outbound(0, "factors"))
        if self.id == 0:
            ctx.compose(partial(collect, ctx), ins=ctx.inbound(range(GRID.size), "factors"))

    def hand_in(self, ins, outs):
        outs[0].put((self.w, self.h))


def compose_update(ctx, peers, tag, x, factor, other):
    """Update a factor, together with the tasks that have a copy of it. `peers` includes this task."""

    def share(ins, outs):
        terms = np.vstack([x @ other, other.T @ other])
        for channel in outs:
            channel.put(terms)

    def update(ins, outs):
        # Each peer adds the same terms in the same order, so the copies of the factor keep the same bits.
        numerator, gram = np.split(sum(channel.get() for channel in ins), [len(factor)])
        factor[:] *= numerator / np.maximum(factor @ gram, 1e-300)  # a pixel that is always blank gives 0 / 0

    ctx.compose(share, outs=ctx.outbound(peers, tag))
    ctx.compose(update, ins=ctx.inbound(peers, tag))


def collect(ctx, ins, outs):
    w = np.vstack([ins[task].get()[0] for task in GRID[:, 0]])
    h = np.vstack([ins[task].get()[1] for task in GRID[0, :]])
    ctx.on_commit(check, w, h)  # once, also if a failure makes this epoch run again


def check(w, h):
    theirs = NMF(RANK, init="custom", solver="mu", max_iter=UPDATES, tol=0)
    np.testing.assert_allclose(w, theirs.fit_transform(X, W=W0.copy(), H=H0.T.copy()), atol=1e-9)
    np.testing.assert_allclose(h.T, theirs.components_, atol=1e-9)
    error = np.linalg.norm(X - w @ h.T) / np.linalg.norm(X)
    checksum = zlib.crc32(np.vstack([w, h]).data)
    print(f"factorize: off by {error:.2%}, as scikit-learn's NMF; checksum {checksum:08x}")


if __name__ == "__main__":
    job = tg.Job("factorize", num_tasks=GRID.size, backups=1, epochs=UPDATES + 1)
    job.set_task_builder(lambda task_id: Block())
    job.add_linkage("row", lambda task_id, num_tasks, epoch: GRID[task_id // COLUMNS, :].tolist())
    job.add_linkage("column", lambda task_id, num_tasks, epoch: GRID[:, task_id % COLUMNS].tolist())
    sys.exit(job.start())
