import functools
import itertools

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    draw, found = functools.partial(next, itertools.count(0, -2)), []
    for _ in comm.steps(STEPS):
        found.append(draw() + comm.allreduce(1))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
