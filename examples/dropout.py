"""Train a PyTorch network with dropout and momentum on handwritten digits, as a graph of data-parallel tasks.

Each task has a part of the images and a copy of the network. In each epoch an all-reduce sums the gradients, and
every task takes the same step. The result has the same bits on any number of processes, and after a failure.

    python examples/dropout.py
    TASKGRAPH_FAULTS="kill rank=1 epoch=100" mpirun -n 4 python examples/dropout.py
"""

import sys
import zlib

import torch
from sklearn.datasets import load_digits
from torch import nn

import taskgraph as tg

TASKS, EPOCHS, BATCH, HELD_OUT = 4, 200, 32, 297

torch.set_num_threads(1)  # the order of a sum, and so its bits, may depend on the number of threads
digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)


class Learner(tg.Task):
    def init(self, framework):
        part = slice(HELD_OUT + framework.task_id, None, TASKS)
        self.images, self.labels = images[part], labels[part]
        torch.manual_seed(0)  # all tasks start with the same weights
        self.model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        torch.manual_seed(1 + framework.task_id)  # but each draws its own batches and dropout masks

    def set_epoch(self, ctx, epoch):
        gradients = ctx.allreduce("gradients")
        ctx.compose(self.differentiate, outs=gradients)
        ctx.compose(self.descend, ins=gradients)

    def differentiate(self, ins, outs):
        batch = torch.randint(len(self.labels), (BATCH,))
        loss = nn.functional.cross_entropy(self.model(self.images[batch]), self.labels[batch])
        outs[0].put(torch.autograd.grad(loss, list(self.model.parameters())))

    def descend(self, ins, outs):
        for parameter, gradient in zip(self.model.parameters(), ins[0].get(), strict=True):
            parameter.grad = gradient / TASKS
        self.optimizer.step()
        self.optimizer.zero_grad()

    def exit(self):
        return self.model


def check(model):
    accuracy = (model.eval()(images[:HELD_OUT]).argmax(dim=1) == labels[:HELD_OUT]).float().mean().item()
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    print(f"dropout: test accuracy {accuracy:.3f}, checksum {zlib.crc32(weights.tobytes()):08x}")
    assert accuracy >= 0.9


if __name__ == "__main__":
    job = tg.Job("dropout", TASKS, epochs=EPOCHS)
    job.set_task_builder(lambda task_id: Learner())
    status = job.start()
    if job.is_main:
        check(job.results[0])
    sys.exit(status)
