"""Local SGD as in DiLoCo, with an all-reduce that overlaps with the next round.

In each round, every task takes some steps of AdamW on its own data, starting from the shared weights. The sum of their
changes travels during the next round, and then drives an outer optimizer. So no task waits for the network.

    mpirun -n 4 python examples/local_sgd.py
"""

import sys
import zlib

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import taskgraph as tg

TASKS, ROUNDS, LOCAL_STEPS, BATCH, HELD_OUT = 4, 30, 10, 32, 297

torch.set_num_threads(1)  # the order of a sum, and so its bits, may depend on the number of threads
digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)


class Replica:
    """A model with its two optimizers. It knows nothing of taskgraph."""

    def __init__(self, part):
        torch.manual_seed(0)  # all replicas start with the same weights
        self.part = part
        self.model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self.shared = parameters_to_vector(self.model.parameters()).detach()
        self.inner = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.outer = torch.optim.SGD([self.shared], lr=0.5, momentum=0.3, nesterov=True)

    def train(self, round_number):
        """Take the local steps of a round. Return the outer gradient: the opposite of the change of the weights."""
        vector_to_parameters(self.shared.clone(), self.model.parameters())
        rows = torch.arange(HELD_OUT + self.part, len(labels), TASKS)
        generator = torch.Generator().manual_seed(round_number * TASKS + self.part)
        for batch in rows[torch.randint(len(rows), (LOCAL_STEPS, BATCH), generator=generator)]:
            nn.functional.cross_entropy(self.model(images[batch]), labels[batch]).backward()
            self.inner.step()
            self.inner.zero_grad()
        return self.shared - parameters_to_vector(self.model.parameters()).detach()

    def merge(self, total):
        """Take a step of the outer optimizer, given the sum of the outer gradients."""
        self.shared.grad = total / TASKS
        self.outer.step()
        self.outer.zero_grad()


class Learner(tg.Task):
    def init(self, framework):
        self.replica = Replica(framework.task_id)

    def set_epoch(self, ctx, epoch):
        changes = ctx.allreduce("changes", delay=1)
        ctx.compose(self.train, outs=changes)
        ctx.compose(self.merge, ins=changes)

    def train(self, ins, outs):
        outs[0].put(self.replica.train(self.ctx.epoch))

    def merge(self, ins, outs):
        if (total := ins[0].get()) is not None:  # nothing is due in the first round
            self.replica.merge(total)

    def exit(self):
        return self.replica.shared


def check(weights):
    replicas, total = [Replica(part) for part in range(TASKS)], None
    for round_number in range(ROUNDS):
        a, b, c, d = (replica.train(round_number) for replica in replicas)
        if round_number > 0:
            for replica in replicas:
                replica.merge(total)
        total = (a + b) + (c + d)  # in the order of an all-reduce
    assert torch.equal(weights, replicas[0].shared)
    model = replicas[0].model
    vector_to_parameters(weights, model.parameters())
    accuracy = (model(images[:HELD_OUT]).argmax(dim=1) == labels[:HELD_OUT]).float().mean().item()
    checksum = zlib.crc32(weights.numpy().tobytes())
    print(f"local_sgd: test accuracy {accuracy:.3f}, with the bits of a plain loop; checksum {checksum:08x}")


job = tg.Job("local_sgd", TASKS, epochs=ROUNDS, lookahead=4)
job.set_task_builder(lambda task_id: Learner())
status = job.start()
if job.is_main:
    check(job.results[0])
sys.exit(status)
