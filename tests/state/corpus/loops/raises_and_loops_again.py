import random

import taskgraph as tg

TASKS = 3
STEPS = 9


class Converged(Exception):
    pass


def main(comm):
    x, seen = 0.0, []

    def iterate():
        nonlocal x
        for step in comm.steps(50):
            x += comm.allreduce(random.random())
            seen.append(step)
            if x > 10:
                raise Converged(step)

    try:
        iterate()
    except Converged as reason:
        at = reason.args[0]
    for _ in comm.steps(STEPS):
        x -= comm.allreduce(1)
    return x, at, seen


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
