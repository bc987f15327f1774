"""A script with `tg.steps` that writes an HDF5 file, numbered frames and a log, and declares nothing.

Its arguments: its directory, the number of steps, the time of one in milliseconds, and perhaps a compiled writer.f90.
All ranks share the HDF5 file if h5py has MPI.
"""

import ctypes
import os
import shutil
import sys
import time

import h5py
import numpy as np
from mpi4py import MPI

import taskgraph as tg

comm = MPI.COMM_WORLD
folder, count, step_ms = os.path.abspath(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
writer = tg.scratch(ctypes.CDLL(os.path.abspath(sys.argv[4]))) if sys.argv[4:] and comm.rank == 0 else None
if comm.rank == 0:
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(f"{folder}/frames")
comm.Barrier()
os.chdir(folder)
if writer:
    writer.open_files()
parallel = {"driver": "mpio", "comm": comm} if h5py.get_config().mpi else {}
u = np.arange(100.0) + comm.rank
with h5py.File("all.h5" if parallel else f"{comm.rank}.h5", "w", **parallel) as file:
    sums = file.create_dataset("sums", (comm.size, 100), float)
    for step in tg.steps(count):
        u = np.sin(u + comm.allreduce(u[step % 100]))
        sums[comm.rank] += u
        file.create_dataset(f"step{step}", (comm.size, 100), float)[comm.rank] = u
        np.save(f"frames/{step}.{comm.rank}.npy", u)
        if step >= 20:
            os.remove(f"frames/{step - 20}.{comm.rank}.npy")
        if comm.rank == step % comm.size:
            with open("turns.txt", "a") as turns:
                print(step, u[0], file=turns)
        if writer:
            writer.write_step(step)
        if comm.rank == 0 and step % 30 == 0:
            print("step", step, flush=True)
        time.sleep(step_ms / 1000)
if writer:
    writer.close_files()
