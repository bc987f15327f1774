"""A loop of either kind with 24 MB in each task, of which 20 are the same in all. For `taskgraph chaos`.

export TASKGRAPH_RANKS_PER_HOST=2 TASKGRAPH_BACKUPS=1
taskgraph chaos --hosts -- taskgraph run -n 4 tests/programs/large.py steps|run
"""

import sys

import numpy as np

import taskgraph as tg
from taskgraph.core.protocol import pacing
from taskgraph.loops.steps import loop_stride

pacing.WORK_PER_COST = 2
loop_stride.MEETING_S = 0.05


def main(comm, steps=None):
    model, field = np.arange(2.5e6), np.full((64, 8192), comm.rank + 1.0)
    for step in (steps or comm.steps)(30):
        for parity in (0, 1):
            if comm.rank % 2 == parity:
                comm.Send(field[1:3], (comm.rank + 1) % comm.size)
            else:
                comm.Recv(field[10:12])
        field = np.roll(field, 3, axis=0) * 0.75 + step
        model += comm.allreduce(int(field[13, 0]))
    return comm.gather((float(model.sum()), float(field.sum())))


if sys.argv[1] == "run":
    result = tg.run(main, tasks=4, name="large")
else:
    from mpi4py import MPI

    result = main(MPI.COMM_WORLD, tg.steps)
if result is not None:
    print(result)
