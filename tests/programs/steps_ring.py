"""A script with `tg.steps` that passes arrays around a ring. Its argument is the time of a step, in milliseconds."""

import sys
import time

import numpy as np
from mpi4py import MPI

import taskgraph as tg

comm = MPI.COMM_WORLD
u, left = np.arange(5000.0) + comm.rank, np.empty(5000)
for step in tg.steps(300):
    comm.Sendrecv(u, (comm.rank + 1) % comm.size, recvbuf=left, source=(comm.rank - 1) % comm.size)
    u = np.sin(u + left) + step
    time.sleep(float(sys.argv[1]) / 1000)
    if comm.rank == 0 and step % 30 == 0:
        print("step", step, flush=True)
for rank, total in enumerate(comm.gather(u.sum()) or ()):
    print("result", rank, total.tobytes().hex(), flush=True)
