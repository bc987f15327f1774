import numpy as np
import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    old = np.zeros(4)
    for step in comm.steps(STEPS):
        if step == 1:
            tensor, array = torch.zeros(4), np.zeros(1000)
            pairs = [(tensor, tensor.numpy()), (torch.from_numpy(array), array), (torch.from_numpy(old), old)]
        for tensor, array in pairs if step else ():
            tensor += comm.allreduce(1)
            array += step
    return [(float(tensor.sum()), float(array.sum())) for tensor, array in pairs]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
