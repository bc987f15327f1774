import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    graph, table = torch.eye(5).to_sparse(), torch.nn.Embedding(10, 4, sparse=True)
    optimizer, x = torch.optim.SparseAdam(table.parameters()), torch.ones(5, 2)
    for step in comm.steps(STEPS):
        x = torch.sparse.mm(graph, x) * 0.9
        graph = (graph * 1.1).coalesce()
        optimizer.zero_grad()
        table(torch.tensor([1, step])).sum().backward()
        optimizer.step()
    return x, table.weight.detach()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
