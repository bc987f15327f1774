import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def train(x, most):
        for step in comm.steps(20):
            x += comm.allreduce(1)
            if x.sum() > most:
                return x * 2, step
        return x, 0

    x, first = train(np.zeros(2), 20)
    x, second = train(x / comm.size, 70)
    noise = np.random.rand(1000)  # too large to be stored, so it has to be made again
    for _ in comm.steps(STEPS):
        x += comm.allreduce(1) + noise.sum()
    return x, first, second


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
