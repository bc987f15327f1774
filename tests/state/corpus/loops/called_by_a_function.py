import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def train(w, report):
        for _ in comm.steps(STEPS):
            w += comm.allreduce(1.0)
            report(float(w[0]))

    w, losses = np.zeros(2), []
    train(w, losses.append)
    return w, losses


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
