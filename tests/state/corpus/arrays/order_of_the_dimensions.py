import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    field = np.ones((2, 3, 4)).transpose(0, 2, 1) + 1
    for step in comm.steps(STEPS):
        field = field + comm.allreduce(step)
        part = field[step % 2]
    return field.strides, part.strides


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
