"""Approximate a matrix by a product of two thin ones: alternating least squares. Each task has some of its rows.

The rows are images of handwritten digits. They could be the ratings of users just as well.

mpirun -n 4 python examples/run/als.py
"""

import numpy as np
from sklearn.datasets import load_digits

import taskgraph as tg

IMAGES = load_digits().data
RANK = 10


def approximate(comm):
    rows = np.array_split(IMAGES, comm.size)[comm.rank]
    right = np.random.default_rng(0).normal(size=(RANK, IMAGES.shape[1]))
    for _ in comm.steps(50):
        left = np.linalg.solve(right @ right.T, right @ rows.T).T
        right = np.linalg.solve(comm.allreduce(left.T @ left), comm.allreduce(left.T @ rows))
    return comm.gather(left @ right)


if __name__ == "__main__":
    parts = tg.run(approximate, tasks=4)
    if parts is not None:
        error = np.linalg.norm(IMAGES - np.vstack(parts))
        least = np.linalg.norm(np.linalg.svd(IMAGES, compute_uv=False)[RANK:])
        np.testing.assert_allclose(error, least)
        print(f"als: off by {error:.4f}, the least that is possible with rank {RANK}")
