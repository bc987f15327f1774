import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    late = np.empty(1000)
    for step in comm.steps(STEPS):
        if step == STEPS - 1:
            late[:] = comm.allreduce(1)
    return late.sum()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
