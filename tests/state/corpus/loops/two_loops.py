import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    x = np.zeros(2)
    for _ in comm.steps(STEPS):
        x += comm.allreduce(1.0)
    x /= 2
    for _ in comm.steps(STEPS):
        x += comm.allreduce(0.5)
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
