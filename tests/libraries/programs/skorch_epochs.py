"""A regression with skorch, one epoch in each step. The program keeps its own name for the module."""

import numpy as np
import skorch
import torch

import taskgraph as tg  # added

torch.manual_seed(0)
x = np.random.default_rng(0).normal(size=(200, 4)).astype("f")
module = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
net = skorch.NeuralNetRegressor(module, optimizer__momentum=0.9, iterator_train__shuffle=True, verbose=0)
for _ in tg.steps(30):
    net.partial_fit(x, x[:, :1], epochs=1)
print("RESULT", net.history[:, "valid_loss"], module[2].weight.tolist())
