import contextlib

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    calls = 0

    @contextlib.contextmanager
    def timed():
        nonlocal calls
        calls += 1
        yield

    def add(x):
        nonlocal calls
        calls += x
        return calls

    add_to_each, found = np.frompyfunc(add, 1, 1), []
    for _ in comm.steps(STEPS):
        with timed():
            found.append(add_to_each(comm.allreduce(1)))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
