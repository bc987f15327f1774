import torch

import taskgraph as tg

TASKS = 2
EXPECTED = [128.0, 128.0]


def main(comm):
    total, edge, request = torch.ones(2), torch.zeros(2, 2), None
    for _ in comm.steps(4):
        if request is not None:
            request.Wait()
        comm.Allreduce(total + edge[1], total)
        request = comm.Irecv(edge[1], 1 - comm.rank)
        comm.Send(total, 1 - comm.rank)
    return total.tolist()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
