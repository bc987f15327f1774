"""A shock tube: the Euler equations in one dimension, by finite volumes. A script with an input deck and a log.

Usage: taskgraph run -n 4 tube.py tube.toml
"""

import sys
import tomllib

import numpy as np
from mpi4py import MPI

import taskgraph as tg

comm = MPI.COMM_WORLD
with open(sys.argv[1], "rb") as file:
    deck = tomllib.load(file)
cells, gamma = deck["cells"], deck["gamma"]

x = np.array_split((np.arange(cells) + 0.5) / cells, comm.size)[comm.rank]
left = comm.rank - 1 if comm.rank > 0 else MPI.PROC_NULL
right = comm.rank + 1 if comm.rank + 1 < comm.size else MPI.PROC_NULL
u = np.zeros((len(x) + 2, 3))  # density, momentum and energy, with a ghost cell at each end
u[1:-1, 0] = np.where(x < 0.5, deck["left"]["density"], deck["right"]["density"])
u[1:-1, 2] = np.where(x < 0.5, deck["left"]["pressure"], deck["right"]["pressure"]) / (gamma - 1)


def flux_and_speed(u):
    density, momentum, energy = u.T
    velocity = momentum / density
    pressure = (gamma - 1) * (energy - momentum * velocity / 2)
    flux = np.column_stack([momentum, momentum * velocity + pressure, (energy + pressure) * velocity])
    return flux, np.abs(velocity) + np.sqrt(gamma * pressure / density)


log = open("tube.log", "w") if comm.rank == 0 else None  # noqa: SIM115
time = 0.0
for step in tg.steps(deck["steps"]):
    u[0], u[-1] = u[1], u[-2]
    comm.Sendrecv(u[-2], right, recvbuf=u[0], source=left)
    comm.Sendrecv(u[1], left, recvbuf=u[-1], source=right)
    flux, speed = flux_and_speed(u)
    dt = deck["cfl"] / cells / comm.allreduce(speed.max(), MPI.MAX)
    faces = (flux[1:] + flux[:-1] - np.maximum(speed[1:], speed[:-1])[:, None] * (u[1:] - u[:-1])) / 2
    u[1:-1] -= dt * cells * (faces[1:] - faces[:-1])
    time += dt
    if step % 100 == 0:
        mass = comm.reduce(u[1:-1, 0].sum() / cells)
        if log:
            print(f"step {step:5}  time {time:.6f}  mass {mass:.15f}", file=log)

parts = comm.gather(u[1:-1])
if log:
    log.close()
    np.save("tube.npy", np.concatenate(parts))
    print(f"at time {time:.6f} the largest momentum is {np.concatenate(parts)[:, 1].max():.15f}")
