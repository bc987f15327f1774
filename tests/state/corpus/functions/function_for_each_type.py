import functools

import taskgraph as tg

TASKS = 3
STEPS = 9


@functools.singledispatch
def area(shape):
    return shape * shape


@area.register
def _(shape: tuple):
    return shape[0] * shape[1]


def main(comm):
    total = 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(area(step) + area((step, 2)))
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
