from concurrent.futures import ThreadPoolExecutor

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    with ThreadPoolExecutor(1) as pool:
        batch, x = pool.submit(np.full, 3, 0.0), np.zeros(3)
        for step in comm.steps(STEPS):
            x += comm.allreduce(batch.result())
            batch = pool.submit(np.full, 3, step + 1.0)
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
