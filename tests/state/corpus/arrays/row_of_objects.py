import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    table = np.array([[1, 2], [3, 4]], dtype=object)
    row, sums = table[0], []
    for step in comm.steps(STEPS):
        table += comm.allreduce(1)
        sums.append(row.sum())
        row = table[step % 2]
    return sums


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
