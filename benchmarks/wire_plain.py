"""The patterns of `wire.py`, in plain mpi4py: ``mpirun -n 2 python wire_plain.py KIND:BYTES...``.

======  ================================================================================
halo    each rank sends an array to both of its neighbors in a ring
lent    the same with ``copy=False``
dict    the same within a dict; mpi4py sends the bare array
cg      a halo and then two all-reduces of one number, as in a conjugate gradient solver
sum     an all-reduce of one array
layers  all-reduces of the 48 weights and biases of a network, 2.8 MB in all
solver  a real solver (`poisson.py`); its number is the width of the grid, and not bytes
======  ================================================================================

mpi4py receives into buffers that it has allocated once. Both sides add the first item of all that they receive.
"""

import json
import sys
from time import perf_counter

import numpy as np
from poisson import Strip

WARM_UP = 16
LAYERS = [length for width in (64, 128, 256) for length in [width * width, width] * 8]


class Pattern:
    """The arrays of a rank for one pattern, and the number of steps that are timed."""

    def __init__(self, name):
        self.kind, _, nbytes = name.partition(":")
        self.lengths = LAYERS if self.kind == "layers" else [max(int(nbytes) // 4, 1)]
        self.steps = int(np.clip(2e8 / (4 * sum(self.lengths) + 2e4), 8, 3000))
        if self.kind == "solver":
            self.width, self.steps = int(nbytes), 600
        self.is_halo = self.kind not in ("sum", "layers")

    def arrays(self):
        return [np.ones(length, np.float32) for length in self.lengths]


def with_mpi4py(pattern):
    """Return the seconds of a step, and the total."""
    from mpi4py import MPI

    comm, kind, total, dot = MPI.COMM_WORLD, pattern.kind, np.zeros(1), np.zeros(1)
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    arrays, results = pattern.arrays(), pattern.arrays() + (pattern.arrays() if pattern.is_halo else [])
    for step in range(WARM_UP + pattern.steps):
        if step == WARM_UP:
            began = perf_counter()
        if pattern.is_halo:
            receives = [comm.Irecv(results[0], left, 0), comm.Irecv(results[1], right, 1)]
            MPI.Request.Waitall([*receives, comm.Isend(arrays[0], right, 0), comm.Isend(arrays[0], left, 1)])
        elif kind == "sum":
            comm.Allreduce(arrays[0], results[0])
        else:
            MPI.Request.Waitall(list(map(comm.Iallreduce, arrays, results)))
        for result in results:
            total += result[0]
        if kind == "cg":
            for _ in range(2):
                comm.Allreduce(np.ones(1), dot)
                total += dot[0]
    return (perf_counter() - began) / pattern.steps, total[0]


def solve_with_mpi4py(pattern):
    """Return the seconds of an iteration, and the residual."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    strip, other = Strip(pattern.width, comm.rank), 1 - comm.rank
    above, below, dots, residual = np.empty(pattern.width), np.empty(pattern.width), np.empty(2), np.empty(1)
    for step in range(WARM_UP + pattern.steps):
        if step == WARM_UP:
            began = perf_counter()
        receives = [comm.Irecv(above, other, 0), comm.Irecv(below, other, 1)]
        MPI.Request.Waitall([*receives, comm.Isend(strip.p[-1], other, 0), comm.Isend(strip.p[0], other, 1)])
        q, own_dots = strip.multiply(above, below)
        comm.Allreduce(own_dots, dots)
        comm.Allreduce(strip.advance(q, dots), residual)
        strip.turn(residual)
    return (perf_counter() - began) / pattern.steps, strip.residual[0]


def show(measure, names):
    """Measure some patterns, and print the figures on the first rank."""
    figures = {name: measure(Pattern(name)) for name in names}

    from mpi4py import MPI

    if MPI.COMM_WORLD.rank == 0:
        print(json.dumps(figures))


if __name__ == "__main__":
    show(lambda pattern: (solve_with_mpi4py if pattern.kind == "solver" else with_mpi4py)(pattern), sys.argv[1:])
