import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    rng, x = np.random.default_rng(comm.rank), 0.0
    for _ in comm.steps(STEPS):
        (child,) = rng.spawn(1)
        x += comm.allreduce(child.random())
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
