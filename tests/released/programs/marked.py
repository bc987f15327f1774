"""A script with `tg.steps` whose steps leave tensors with attributes: plain ones, leaves, gradients and results."""

import time

import torch
from sample import reached, report

import taskgraph as tg

kept = []
for step in tg.steps(8):
    reached(0, step)
    plain, leaf = torch.full((2,), float(step)), torch.ones(2, requires_grad=True)
    computed = (leaf * plain).sum()
    computed.backward()
    for tensor in (plain, leaf, leaf.grad, computed):
        tensor.step, tensor.source = step, plain
        kept.append(tensor)
    time.sleep(0.3)  # so that the ranks meet before each step
report([(one.tolist(), one.step, one.source is kept[4 * one.step]) for one in kept])
