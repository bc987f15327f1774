import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    """Receive before, between and within loops, where a restarted function gets again what it has received."""
    other, mine, x = 1 - comm.rank, np.full((3, 4), comm.rank + 1.0), np.zeros((3, 4))
    comm.Sendrecv(mine, other, recvbuf=x, source=other)
    for _ in comm.steps(STEPS):
        x += mine
    comm.Send(x, other)
    comm.Recv(x, other)
    for _ in comm.steps(3):
        for _ in comm.steps(2):
            comm.Sendrecv_replace(x, other, source=other)
            x += 1
    return x.tolist()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
