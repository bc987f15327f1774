import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    model = torch.nn.Sequential(torch.nn.LazyLinear(4), torch.nn.LazyBatchNorm1d(), torch.nn.LazyLinear(1))
    optimizer, losses = None, []
    for step in comm.steps(STEPS):
        if step < 2:
            continue
        losses.append(model(torch.randn(5, 3)).pow(2).mean())
        if optimizer is None:
            optimizer = torch.optim.Adam(model.parameters())
            schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
        schedule.step()
    return [loss.item() for loss in losses], model


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
