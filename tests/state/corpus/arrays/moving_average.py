import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    line = np.arange(9.0)
    window = sliding_window_view(line, 3)
    for _ in comm.steps(STEPS):
        line[1:-1] = window.mean(axis=1) + comm.allreduce(1)
    return line


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
