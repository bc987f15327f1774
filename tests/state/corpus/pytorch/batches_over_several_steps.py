import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    loader = torch.utils.data.DataLoader(torch.arange(20.0), 3, shuffle=True)
    total = 0.0
    for step in comm.steps(4 * STEPS):
        if step % len(loader) == 0:
            batches = iter(loader)
        total = 0.9 * total + next(batches).sum().item()
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
