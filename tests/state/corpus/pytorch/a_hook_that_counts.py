import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    model, seen = torch.nn.Linear(3, 1), []
    model.register_forward_hook(lambda module, inputs, output: seen.append(output.item()))
    for _ in comm.steps(STEPS):
        model(torch.ones(3))
    return seen


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
