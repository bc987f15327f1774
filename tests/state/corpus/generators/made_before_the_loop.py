import numpy as np

import taskgraph as tg

TASKS = 1


def batches(data, rng):
    while True:
        order = rng.permutation(len(data))
        for at in range(0, len(data), 3):
            yield data[order[at : at + 3]]


def main(comm):
    rng, total = np.random.default_rng(comm.rank), 0.0
    drawn = batches(np.arange(20.0), rng)
    for _ in comm.steps(20):
        total = 1.1 * total + next(drawn).sum() + rng.random()
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
