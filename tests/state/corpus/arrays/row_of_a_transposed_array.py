import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    grid = np.ones((3, 4)).T + 1  # in Fortran order, as NumPy often returns
    row, sums = grid[0], []
    for step in comm.steps(STEPS):
        grid += comm.allreduce(1)
        sums.append(row.sum())
        row = grid[step % 4]
    return sums


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
