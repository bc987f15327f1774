import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    table = np.ones(300_000)
    table.flags.writeable = False
    for step in comm.steps(STEPS):
        if step % 4 == 3:
            table.flags.writeable = True
            table += comm.allreduce(step)
            table.flags.writeable = False
    return table[:2]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
