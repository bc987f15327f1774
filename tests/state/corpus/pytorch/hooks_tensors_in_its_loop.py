import threading

import torch

import taskgraph as tg

TASKS = 2
STEPS = 9
LIKE_A_PLAIN_LOOP = True
SHARED = torch.ones(1, requires_grad=True)
SHARED.register_hook(print).remove()  # it has had hooks, unlike that of `first_hook_of_a_global_tensor`


def main(comm):
    lock, found, counted = threading.Lock(), [], []
    old, bare, new = torch.ones(1, requires_grad=True), torch.nn.Parameter(torch.ones(1)), None
    first = old.register_hook(lambda gradient, lock=lock: gradient + step)  # no pickle could contain this one
    for step in comm.steps(STEPS):
        if step == 1:
            new = torch.nn.Parameter(torch.ones(1)), torch.ones(1, requires_grad=True)
            handles = [one.register_hook(lambda gradient: 3 * gradient) for one in (old, bare, *new)]
            bare.register_post_accumulate_grad_hook(lambda tensor: counted.append(tensor.grad.item()))
        if step == 2 + comm.rank:
            handles.append(SHARED.register_hook(lambda gradient, by=2 + comm.rank: by * gradient))
        if step == 5:
            first.remove()
        if step == 7:
            for handle in handles:
                handle.remove()
        tensors = old, bare, SHARED, *(new or ())
        comm.barrier()
        sum(tensors).backward()
        found.append([one.grad.item() for one in tensors])
        for one in tensors:
            one.grad = None
    assert comm.rank or found[4] == [15, 3, 2, 3, 3]
    return comm.gather((found, counted))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
