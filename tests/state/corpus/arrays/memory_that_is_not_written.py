import time

import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    for _ in range(3):
        np.full(400_000, float(time.time_ns()))  # what `np.empty` finds there differs after a restart
    late, rows = np.empty(200_000), np.empty(100_000, np.dtype("i1, f8", align=True))
    rows["f0"], rows["f1"] = 1, 2  # between these is padding
    thirds, total = np.arange(100_000).astype(np.longdouble) / 3, 0.0
    for step in comm.steps(STEPS):
        total += comm.allreduce(rows["f1"][step] + thirds[step])
        if step == STEPS - 1:
            late[:] = total
    return late.sum()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
