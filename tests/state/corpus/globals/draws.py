import random

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
RNG, OLD_RNG, PYTHON_RNG = np.random.default_rng(1), np.random.RandomState(2), random.Random(3)
NUMBERS = (n * n for n in range(100))


def main(comm):
    total = 0
    for _ in comm.steps(STEPS):
        total += RNG.normal() + OLD_RNG.normal() + PYTHON_RNG.gauss(0, 1) + next(NUMBERS)
    return comm.gather(total)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
