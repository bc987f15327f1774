import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    layer, table = torch.nn.Linear(3, 2), torch.zeros(3000)
    for step in comm.steps(STEPS):
        if step == 1:
            weight, row = layer.weight.data, table[5:7]
        if step:
            weight[0, 0] = comm.allreduce(step)
            row += step
    return layer.weight[0, 0].item(), table.sum()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
