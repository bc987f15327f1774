import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    w, old, history = np.zeros(4), np.ones(4), []
    for step in comm.steps(STEPS):  # noqa: B007
        w, old = old + comm.allreduce(1.0), w
        history.append(float(w.sum()))
    return w, old, history, step


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
