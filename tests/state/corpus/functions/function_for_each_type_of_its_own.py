import functools

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    @functools.singledispatch
    def name(x):
        return "other"

    @name.register
    def _(x: int):
        return "number"

    found = []
    for step in comm.steps(STEPS):
        found += [name(comm.allreduce(step)), name("x"), name(None)]
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
