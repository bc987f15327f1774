import random

import numba
import numpy as np

import taskgraph as tg


@numba.njit
def throw():
    return np.random.normal() + random.random()


TASKS = 2


def main(comm):
    found = [throw()]
    for _ in comm.steps(5):
        found.append(throw())
    first, second = comm.allgather(found)
    assert first[0] != second[0]
    return first, second


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
