import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    mine, all_of_them = np.arange(2.0) + comm.rank, np.empty(2 * comm.size)
    for _ in comm.steps(STEPS):
        comm.Allgather(mine, all_of_them)
        comm.Allreduce(all_of_them[:2].copy(), mine)
        comm.Bcast(mine, root=comm.size - 1)
        mine /= 10
    return all_of_them, mine


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
