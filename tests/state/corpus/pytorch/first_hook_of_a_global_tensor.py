import torch

import taskgraph as tg

TASKS = 2
LIKE_A_PLAIN_LOOP = True
SHARED = torch.ones(1, requires_grad=True)


def main(comm):
    handle, found = None, []
    for step in comm.steps(9):
        if step == 2 + comm.rank:
            handle = SHARED.register_hook(lambda gradient, by=2 + comm.rank: by * gradient)
        if step == 7:
            handle.remove()
        comm.barrier()
        SHARED.sum().backward()
        found.append(SHARED.grad.item())
        SHARED.grad = None
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
