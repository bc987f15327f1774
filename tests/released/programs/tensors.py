"""PyTorch: a module with its optimizer, scheduler and loader, and tensors with gradients and with shared memory."""

import torch
from sample import bits, reached, report

import taskgraph as tg


def compute(comm):
    torch.default_generator.manual_seed(comm.rank)
    model = torch.nn.Linear(3, 2, dtype=torch.float64)
    torch.nn.init.constant_(model.weight, 0.5)
    torch.nn.init.zeros_(model.bias)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
    loader = torch.utils.data.DataLoader(torch.arange(90.0, dtype=torch.float64).reshape(30, 3), 2, shuffle=True)
    batches = best = whole = row = shared = leaf = parameter = None
    running = torch.zeros((), dtype=torch.float64)
    for step in comm.steps(12):
        reached(comm.rank, step)
        if step == 0:
            batches, whole = iter(loader), torch.zeros(2, 3)
            row, shared = whole[1], whole.numpy()
            leaf, parameter = torch.ones(2, requires_grad=True), torch.nn.Parameter(torch.ones(2))
        optimizer.zero_grad()
        loss = model(next(batches) + torch.randint(4, (3,))).sum()
        loss.backward()
        for one in model.parameters():
            one.grad.copy_(torch.from_numpy(comm.allreduce(one.grad.numpy())))
        optimizer.step()
        scheduler.step()
        running = running + loss
        (leaf * step + parameter * 2).sum().backward()
        row += step
        shared[0] += 0.5
        if step == 3:
            best = {name: value.clone().to(torch.bfloat16) for name, value in model.state_dict().items()}
    tensors = [model.weight, model.bias, running, whole, leaf.grad, parameter.grad, best["weight"].float()]
    return comm.gather([bits(tensor.detach().numpy()) for tensor in tensors])


if __name__ == "__main__":
    report(tg.run(compute, tasks=2, name="tensors"))
