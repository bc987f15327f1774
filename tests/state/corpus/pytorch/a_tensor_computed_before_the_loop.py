import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    weights = torch.ones(3, requires_grad=True)
    loss = (weights**2).sum()
    for _ in comm.steps(STEPS):
        loss.backward(retain_graph=True)
    return weights.grad


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
