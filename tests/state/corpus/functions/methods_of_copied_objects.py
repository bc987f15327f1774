import decimal
import functools

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    context = decimal.Context(prec=5)
    root, divide, found = context.sqrt, functools.partial(context.divide, 1), []

    def third(divide=context.divide):
        return divide(1, 3)

    for _ in comm.steps(STEPS):
        context.prec += comm.allreduce(1)
        found.append((root(2), divide(3), third()))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
