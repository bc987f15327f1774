"""Steps leave new tensors that carry attributes, as libraries for per-sample gradients do."""

import torch

import taskgraph as tg

TASKS = 2


def main(comm):
    kept = []
    for step in comm.steps(5):
        plain, leaf = torch.full((2,), float(step)), torch.ones(2, requires_grad=True)
        computed = (leaf * plain).sum()
        computed.backward()
        for tensor in (plain, leaf, leaf.grad, computed):
            tensor.step, tensor.source = step, plain
            kept.append(tensor)
    return [(one.tolist(), one.step, one.source is kept[4 * one.step]) for one in kept], kept[1].grad is kept[2]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
