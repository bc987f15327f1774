"""Factorize a matrix over a grid of tasks: X = W H^T with nonnegative W and H, by Lee and Seung's updates.

Task (i, j) has the block X[i, j], and a copy of the two slices W[i] and H[j] that it needs. No task has a whole factor:

            H[0]     H[1]
    W[0]   task 0   task 1      W[i] *= sum over j of X[i, j] H[j]  /  W[i] (sum over j of H[j]^T H[j])
    W[1]   task 2   task 3
    W[2]   task 4   task 5      and then the same for H, with rows and columns exchanged

So an epoch has one all-reduce along each row of the grid, and one along each column. The factors are compared with
those of scikit-learn.

    mpirun -n 4 python examples/factorize.py
"""

import sys
import zlib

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
        i, j = divmod(framework.task_id, COLUMNS)
        self.row, self.column = GRID[i, :], GRID[:, j]
        self.x = np.array_split(np.array_split(X, ROWS)[i], COLUMNS, axis=1)[j]
        self.w = np.array_split(W0, ROWS)[i].copy()  # epochs must not change the driver's arrays
        self.h = np.array_split(H0, COLUMNS)[j].copy()

    def set_epoch(self, ctx, epoch):
        compose_update(ctx, ctx.allreduce("w", among=self.row), self.x, self.w, self.h)
        compose_update(ctx, ctx.allreduce("h", among=self.column), self.x.T, self.h, self.w)

    def exit(self):
        return self.w, self.h


def compose_update(ctx, terms, x, factor, other):
    """Update a factor, together with the tasks that have a copy of it. All of them get the same sums."""

    def share(ins, outs):
        outs[0].put((x @ other, other.T @ other))

    def update(ins, outs):
        numerator, gram = ins[0].get()
        factor[:] *= numerator / np.maximum(factor @ gram, 1e-300)  # a pixel that is always blank gives 0 / 0

    ctx.compose(share, outs=terms)
    ctx.compose(update, ins=terms)


def check(factors):
    w = np.vstack([factors[task][0] for task in GRID[:, 0]])
    h = np.vstack([factors[task][1] for task in GRID[0, :]])
    theirs = NMF(RANK, init="custom", solver="mu", max_iter=UPDATES, tol=0)
    np.testing.assert_allclose(w, theirs.fit_transform(X, W=W0.copy(), H=H0.T.copy()), atol=1e-9)
    np.testing.assert_allclose(h.T, theirs.components_, atol=1e-9)
    error = np.linalg.norm(X - w @ h.T) / np.linalg.norm(X)
    checksum = zlib.crc32(np.vstack([w, h]).data)
    print(f"factorize: off by {error:.2%}, as scikit-learn's NMF; checksum {checksum:08x}")


if __name__ == "__main__":
    job = tg.Job("factorize", num_tasks=GRID.size, epochs=UPDATES)
    job.set_task_builder(lambda task_id: Block())
    status = job.start()
    if job.is_main:
        check(job.results)
    sys.exit(status)
