"""A loop that stops or fails in a given step, once: ``stoppable.py FOLDER EVENT``. It prints each step and its sum."""

import multiprocessing
import os
import subprocess
import sys
import time
from pathlib import Path

import taskgraph as tg

STEPS, AT = 12, 6
FOLDER, EVENT = Path(sys.argv[1]), sys.argv[2]


def wait_for(name):
    until = time.monotonic() + 60
    while not (FOLDER / name).exists() and time.monotonic() < until:
        time.sleep(0.01)


def happen(comm):
    if EVENT == "error" and comm.rank == 1:
        raise NameError("name 'totl' is not defined")
    if EVENT == "long step":  # it lasts until the test lets it end
        print("waits", os.getpid(), flush=True)
        wait_for("go")
    if EVENT == "pool":
        with multiprocessing.Pool(2) as pool:
            pool.map_async(time.sleep, [600, 600])


def add(comm):
    total = 0
    for step in range(STEPS) if EVENT == "range" else ():
        if step == AT and comm.rank == 0:
            print("waits", os.getpid(), flush=True)
            wait_for("go")
    if EVENT == "range":
        return total
    for step in comm.steps(STEPS):
        if comm.rank == 0:
            print("step", step, flush=True)
        if step == AT:
            happen(comm)
        time.sleep(0.1)  # so that there are boundaries
        total += comm.allreduce(step)
    return total


child = subprocess.Popen(["sleep", "600"]) if EVENT == "child" else None
total = tg.run(add, tasks=2, name="add", checkpoint=str(FOLDER / "saved"), progress="off")
if child is not None:
    child.kill()
if total is not None:
    print("total", total)
