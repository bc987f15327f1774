import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    for step in comm.steps(STEPS):
        if step == 0:
            found = torch.zeros(1)
        found.resize_(step + 1)
        found[step] = comm.allreduce(step)
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
