import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    unknown, x = comm.bcast([np.nan, float("nan")]), 0
    for _ in comm.steps(STEPS):
        x += comm.allreduce(len(unknown))
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
