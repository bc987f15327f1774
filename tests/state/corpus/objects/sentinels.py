import math

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9
MISSING = object()


def main(comm):
    last, lowest, found = MISSING, np.nan, []
    for step in comm.steps(STEPS):
        found.append((last is MISSING, lowest is np.nan, comm.allreduce(1)))
        if step == 5:
            last, lowest = step, math.inf
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
