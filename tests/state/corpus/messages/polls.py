import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    mine, other = np.zeros(3), comm.size - 1 - comm.rank
    for step in comm.steps(STEPS):
        request = comm.Irecv(mine, source=other)
        if comm.rank == 0:
            while not comm.iprobe(source=1, tag=5):
                pass
            comm.recv(source=1, tag=5)
        elif comm.rank == 1:
            comm.send(step, 0, tag=5)
        comm.Isend(np.full(3, float(comm.rank + step)), other)
        while not request.Test():
            pass
    return mine


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
