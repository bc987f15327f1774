import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    w, found = np.zeros(3), []
    for rate in (0.5, 0.25, 0.125):
        for step in comm.steps(STEPS):
            w += rate * comm.allreduce(1)
            if w[0] > 5:
                found.append((rate, step))
                break
        else:
            continue
        w[:] = 0
    return w, found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
