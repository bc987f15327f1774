import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    cells = np.array([0] * 9, dtype=object).reshape(3, 3)
    for step in comm.steps(STEPS):
        cells[step % 3, 0] += comm.allreduce(1)
    return cells.tolist()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
