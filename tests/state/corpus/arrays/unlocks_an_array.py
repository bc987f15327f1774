import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    table = np.zeros(5)
    table.flags.writeable = False
    for step in comm.steps(STEPS):
        table.flags.writeable = True
        table[step % 5] += comm.allreduce(1)
        table.flags.writeable = False
    return table


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
