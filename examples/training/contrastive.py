"""Contrastive training in which the whole batch provides the negatives, as in SimCLR and CLIP.

    taskgraph run -n 2 contrastive.py

The loss of `tg.Trainer` sees one micro-batch, so this is a graph. Each task encodes its samples, and gathers the
embeddings of all others. It then differentiates the loss of the whole batch with respect to its own embeddings, and
the sum over the tasks is the gradient of a plain loop. Needs torch.
"""

import sys

import torch
from torch import nn

import taskgraph as tg

TASKS, BATCH, STEPS = 4, 32, 60

torch.manual_seed(0)
pairs = torch.randn(STEPS, BATCH, 1, 12) + 0.3 * torch.randn(STEPS, BATCH, 2, 12)  # two noisy views of each sample


def build():
    torch.manual_seed(1)
    encoder = nn.Sequential(nn.Linear(12, 48), nn.GELU(), nn.Linear(48, 6))
    return encoder, torch.optim.SGD(encoder.parameters(), lr=0.05, momentum=0.9)


def contrastive_loss(embeddings):
    similarity = nn.functional.cosine_similarity(embeddings[:, None, 0], embeddings[None, :, 1], dim=2)
    return -(5 * similarity).log_softmax(1).diagonal().mean()


def descend(training, gradients):
    encoder, optimizer = training
    for parameter, gradient in zip(encoder.parameters(), gradients, strict=True):
        parameter.grad = gradient
    optimizer.step()
    optimizer.zero_grad()


class Encoder(tg.Task):
    def init(self, framework):
        self.encoder, _ = framework.replicated("training", build)

    def set_epoch(self, ctx, epoch):
        embeddings, gradients = ctx.allgather("embeddings"), ctx.allreduce("gradients")
        ctx.compose(self.encode, outs=embeddings)
        ctx.compose(self.differentiate, ins=embeddings, outs=gradients)
        ctx.update(descend, "training", gradients)

    def encode(self, ins, outs):
        self.own = self.encoder(pairs[self.ctx.epoch].chunk(TASKS)[self.ctx.task_id])
        outs[0].put(self.own.detach())

    def differentiate(self, ins, outs):
        embeddings = ins[0].get()
        embeddings[self.ctx.task_id] = self.own  # only these have an autograd graph here
        loss = contrastive_loss(torch.cat(embeddings))
        outs[0].put(torch.autograd.grad(loss, list(self.encoder.parameters())))
        self.ctx.log(loss=loss.item())

    def exit(self):
        return self.encoder.state_dict() if self.ctx.task_id == 0 else None


job = tg.Job("contrastive", TASKS, epochs=STEPS)
job.set_task_builder(lambda task_id: Encoder())

if __name__ == "__main__":
    status = job.start()
    if job.is_main:
        torch.save(job.results[0], "encoder.pt")
    sys.exit(status)
