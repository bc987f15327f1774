import random

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    own, x = np.random.default_rng(comm.rank), 0.0
    for _ in comm.steps(STEPS):
        x += own.random() + np.random.rand() + random.random()
    return comm.allgather(x)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
