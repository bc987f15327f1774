"""Solve the heat equation on the wall of a pipe. Each task has a strip along the pipe.

mpirun -n 4 python examples/run/heat.py
"""

import numpy as np
from scipy.ndimage import laplace

import taskgraph as tg

STEPS = 500
RATE = 0.2  # conductivity * time step / spacing^2: stable below 1/4


def wall():
    """Return the temperatures at the start: around the pipe, and along it. Beyond the two ends it is 0."""
    start = np.zeros((90, 120))
    start[10:30, 20:50] = 100
    start[60:80, 70:110] = 60
    return start


def heat(comm):
    u = np.pad(np.array_split(wall(), comm.size)[comm.rank], 1)  # with room for the edges of the neighbors
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    for _ in comm.steps(STEPS):
        comm.Sendrecv(u[1], dest=left, recvbuf=u[-1], source=right)
        comm.Sendrecv(u[-2], dest=right, recvbuf=u[0], source=left)
        u[1:-1, 1:-1] += RATE * laplace(u)[1:-1, 1:-1]
    return comm.gather(u[1:-1, 1:-1])


if __name__ == "__main__":
    strips = tg.run(heat, tasks=4)
    if strips is not None:
        u, expected = np.vstack(strips), wall()
        for _ in range(STEPS):
            expected += RATE * laplace(expected, mode=("wrap", "constant"))
        np.testing.assert_allclose(u, expected, atol=1e-10)
        print(f"heat: hottest point {u.max():.3f}, as computed in one piece")
