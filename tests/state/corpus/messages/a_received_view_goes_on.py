import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    part = whole = np.zeros(1)
    for step in comm.steps(STEPS):
        if step % 3 == 0:
            whole = comm.bcast({"x": np.arange(2000.0)}, root=1)["x"]
            part = whole[:5]
        whole += 1
    return comm.allgather(part)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
