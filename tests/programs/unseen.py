"""A loop whose values depend on a state that no snapshot contains. Task 1 kills its process once.

The arguments are a file that does not exist yet, the step of the death, and the name of a function for the steps.
"""

import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg

AGENTS = []


class Agent:
    pass


def unseen():
    return int.from_bytes(os.urandom(6))


def allreduce(comm):
    comm.allreduce(unseen())


def buffers(comm):
    comm.Allreduce(np.full(3, unseen()), np.empty(3, int))


def long_buffers(comm):
    comm.Allreduce(np.full(100_000, unseen()), np.empty(100_000, int))


def send(comm):
    comm.sendrecv({"loss": [unseen()]}, (comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)


def gather(comm):
    comm.gather(unseen())
    comm.barrier()


def halo(comm):
    comm.grid((0, 1), periods=True).halo(np.full((5, 5), unseen()))


def alone(comm):
    return unseen()


def addresses(comm):
    """Keep an array of objects, whose addresses differ after a restart."""
    comm.agents = np.array([Agent(), Agent()])
    AGENTS.append(comm.agents)  # so that the next ones have other addresses


def border_of_halo(comm):
    field = np.full((5, 5), unseen())  # as if it came from np.empty
    field[1:-1, 1:-1] = comm.rank
    comm.grid((0, 1), periods=True).halo(field)


def any_source(comm):
    """Before the death the value of task 2 arrives first. After the death that of task 1 does."""
    if comm.rank:
        comm.recv(source=0)
        time.sleep(0.1 * (comm.rank == (2 if has_died() else 1)))
        comm.send(comm.rank, 0)
    else:
        comm.send(None, 1), comm.send(None, 2)
    comm.allreduce(comm.bcast(None if comm.rank else [comm.recv(), comm.recv()]))


def has_died():
    return os.system(f"test -e {sys.argv[1]}") == 0  # Python's functions would not find a file of an undone step


def program(comm):
    total, last = 0, int(sys.argv[2])
    for step in comm.steps(12):
        time.sleep(0.03 if step <= last or has_died() else 0.5)  # the others shall not end before the death
        total += globals()[sys.argv[3]](comm) or 0
        if comm.rank == 1 and step == last and not has_died():
            time.sleep(0.15)  # the others shall have run a step since the boundary
            Path(sys.argv[1]).touch()
            os.kill(os.getpid(), signal.SIGKILL)
    comm.gather(bool(total))


if __name__ == "__main__":
    tg.run(program, tasks=3, progress="off")
