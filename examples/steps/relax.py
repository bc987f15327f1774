"""Fit a linear model by gradient descent: plain mpi4py, but for `tg.steps` in place of `range`.

taskgraph run -n 2 examples/steps/relax.py
"""

import numpy as np
from mpi4py import MPI

import taskgraph as tg

comm = MPI.COMM_WORLD
x = np.random.default_rng(comm.rank).normal(size=(100_000, 4))
y = x @ [1.0, 2.0, 3.0, 4.0]
w = np.zeros(4)
for step in tg.steps(5000):
    w -= 0.001 * comm.allreduce(x.T @ (x @ w - y) / len(x)) / comm.size
    if comm.rank == 0 and step % 1000 == 0:
        print(step, w.round(3), flush=True)
