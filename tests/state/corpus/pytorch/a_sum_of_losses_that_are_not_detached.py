import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    weights, total, each = torch.ones(3, requires_grad=True), torch.zeros(()), []
    for step in comm.steps(STEPS):
        loss = (weights**step).sum()
        loss.backward()
        total += loss
        each.append(loss)
    return total.item(), len(each), weights.grad


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
