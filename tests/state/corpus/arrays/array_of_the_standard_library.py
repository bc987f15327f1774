import array

import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    numbers = array.array("d", [0] * 4)
    view, push = np.frombuffer(numbers), array.array("i").append
    for step in comm.steps(STEPS):
        view += comm.allreduce(1)
        push(step)
    return numbers, view, len(push.__self__)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
