import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    inplace, rebound = np.ma.zeros(4), np.ma.array([1.0, 2.0, 3.0], mask=[False, True, False])
    for step in comm.steps(STEPS):
        inplace[step % 4] = np.ma.masked if step % 3 == 0 else step
        rebound = rebound + inplace[:3] * comm.allreduce(1.0)
    return inplace, rebound


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
