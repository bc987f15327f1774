import numpy as np

import taskgraph as tg

TASKS = 2
EXPECTED = 1002


def main(comm):
    field = np.ma.masked_less(np.arange(1000.0), 999)
    for _ in comm.steps(3):
        field = comm.bcast(field + 1)
    return int(field.sum())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
