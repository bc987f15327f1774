"""Find ten clusters among handwritten digits with Lloyd's k-means algorithm. Each task has a share of the images.

mpirun -n 4 python examples/run/kmeans.py
"""

import numpy as np
from sklearn.cluster import KMeans
from sklearn.datasets import load_digits

import taskgraph as tg

IMAGES = load_digits().data
FIRST = IMAGES[:10]


def kmeans(comm):
    x = IMAGES[comm.rank :: comm.size]
    centers = FIRST
    for _ in comm.steps():
        nearest = np.linalg.norm(x[:, None] - centers, axis=2).argmin(axis=1)
        member = np.eye(len(centers))[nearest]
        old, centers = centers, comm.allreduce(member.T @ x) / comm.allreduce(member.sum(axis=0))[:, None]
        if np.array_equal(centers, old):
            break
    return centers


if __name__ == "__main__":
    centers = tg.run(kmeans, tasks=4)
    if centers is not None:
        model = KMeans(len(FIRST), init=FIRST, n_init=1, tol=0).fit(IMAGES)
        np.testing.assert_allclose(centers, model.cluster_centers_, atol=1e-10)
        print(f"kmeans: the centers of scikit-learn, after {model.n_iter_} steps")
