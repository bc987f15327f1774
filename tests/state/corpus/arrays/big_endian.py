import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    counts = np.zeros(3, ">i4")
    for _ in comm.steps(STEPS):
        counts = counts + np.array(comm.allreduce(1), ">i4")
    return counts.dtype, counts.tobytes()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
