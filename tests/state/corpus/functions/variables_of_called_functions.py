import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    def counting():
        seen = []

        def count(x):
            seen.append(x)
            return len(seen)

        return count

    count, total = np.vectorize(counting(), otypes=[int]), 0
    for _ in comm.steps(STEPS):
        total += count(np.zeros(2)).sum()
        comm.barrier()
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
