"""A loop of ``tg.steps``, with MPI's own communicator."""

from pathlib import Path

import fit
import numpy as np
from mpi4py import MPI

import taskgraph as tg

assert "libjournal.so" in Path("/proc/self/maps").read_text(), "output files would not be rolled back in this pod"
comm = MPI.COMM_WORLD
x, y = fit.data(comm.rank)
w = np.zeros(4)
for step in tg.steps(fit.STEPS):
    fit.step_of(comm, step, x, y, w)
if comm.rank == 0:
    fit.show(w)
