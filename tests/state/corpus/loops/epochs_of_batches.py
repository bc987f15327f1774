import numpy as np

import taskgraph as tg

TASKS = 3


def main(comm):
    rng, w, losses = np.random.default_rng(1), np.zeros(4), []
    for epoch in comm.steps(4, label="epochs"):
        order = rng.permutation(6) + comm.bcast(epoch)
        for batch in comm.steps(6):
            w += comm.allreduce(order[batch] * 0.1)
            if epoch == 2 and batch == 3:
                break
        losses.append(comm.allreduce(w.sum()))
    return w, losses


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
