"""A script with `tg.steps` and PyTorch: epochs of batches from a loader, and an optimizer with momentum."""

import time

import torch
from sample import bits, reached, report

import taskgraph as tg

torch.manual_seed(0)
x = torch.arange(24.0).reshape(8, 3) % 3
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x), batch_size=2, shuffle=True)
model = torch.nn.Linear(3, 1)
for parameter in model.parameters():
    torch.nn.init.ones_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
done = 0
for epoch in tg.steps(3):
    for (batch,) in tg.steps(loader):
        reached(0, done)
        model(batch + torch.randint(4, batch.shape)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        done += 1
        time.sleep(0.3)  # so that the ranks meet before each step
report([bits(one.detach()) for one in model.parameters()])
