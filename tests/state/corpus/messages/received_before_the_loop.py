import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # it owns its memory, or lies in an object that was received
    mine = comm.scatter(np.array_split(np.random.rand(3000, 4), comm.size) if comm.rank == 0 else None)
    whole, x = comm.bcast({"x": np.arange(2000.0)})["x"], 0.0
    part = whole[:5]
    for _ in comm.steps(STEPS):
        whole += 1
        x += comm.allreduce(mine.sum()) + part.sum()
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
