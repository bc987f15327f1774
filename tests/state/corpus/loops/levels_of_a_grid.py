import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def smooth(level, x):
        if level:
            return smooth(level - 1, x + level)
        for _ in comm.steps(STEPS):
            x += comm.allreduce(1.0)
        return x

    return smooth(3, np.zeros(2))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
