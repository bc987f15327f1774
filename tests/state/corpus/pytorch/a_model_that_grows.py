import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    model = torch.nn.Sequential(torch.nn.Linear(3, 3))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    hook, losses = model.register_forward_hook(lambda *_: None), []
    for step in comm.steps(STEPS):
        if step == 3:
            hook.remove()
            model.append(torch.nn.Linear(3, 3))
            optimizer.add_param_group({"params": model[1].parameters()})
        loss = model(torch.ones(1, 3)).pow(2).sum()
        loss.backward()
        if step % 4 == 3:
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.item())
    return losses


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
