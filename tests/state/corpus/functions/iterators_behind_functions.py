import functools
import itertools

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    color, found = functools.partial(next, itertools.cycle("abc")), []

    def number(numbers=iter(range(9))):  # noqa: B008
        return next(numbers)

    for _ in comm.steps(STEPS):
        found.append((color(), number(), comm.allreduce(1)))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
