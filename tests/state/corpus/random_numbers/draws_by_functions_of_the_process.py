from random import gauss

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9
draw = np.random.normal


def main(comm):
    x = 0.0
    for _ in comm.steps(STEPS):
        x += draw() + gauss(0, 1) + comm.allreduce(1)
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
