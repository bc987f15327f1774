"""Train a neural network in a pipeline: each layer is a task, and an epoch is one batch.

    Data --> Layer 1 --> Layer 2 --> Layer 3 --> Loss       activations go right, and gradients come back
      '--------------------- labels --------------^

A batch is cut into micro-batches, so that the layers work at the same time. The processors of a task run in the order
in which it composes them, so that order is the schedule: a layer fills the pipeline, and then alternates between one
forward and one backward pass. It thus holds the activations of only a few micro-batches.

The weights are compared with those that scikit-learn learns from the same batches.

    mpirun -n 4 python examples/pipeline.py
"""

import sys
import zlib
from collections import deque
from functools import partial

import numpy as np
from scipy.special import softmax
from sklearn.datasets import load_digits
from sklearn.neural_network import MLPClassifier

import taskgraph as tg

WIDTHS = 64, 48, 32, 10
DATA, *LAYERS, LOSS = range(len(WIDTHS) + 1)
BATCH, MICRO_BATCHES, BATCHES, RATE = 100, 4, 300, 0.2
TRAINING = 1500  # the other images are for the test

IMAGES, LABELS = load_digits(return_X_y=True)
IMAGES /= 16


def rows_of(batch):
    return np.random.default_rng(batch).choice(TRAINING, BATCH, replace=False)


def first_weights(layer):
    """Return the matrix of a layer. Its last row is the bias."""
    inputs, outputs = WIDTHS[layer - 1 : layer + 1]
    return np.random.default_rng(layer).normal(scale=np.sqrt(2 / inputs), size=(inputs + 1, outputs))


class Data(tg.Task):
    def set_epoch(self, ctx, epoch):
        for k, rows in enumerate(np.split(rows_of(epoch), MICRO_BATCHES)):
            ctx.compose(partial(self.feed, rows), outs=ctx.outbound([LAYERS[0], LOSS], k))

    def feed(self, rows, ins, outs):
        outs[0].put(IMAGES[rows])
        outs[1].put(LABELS[rows])


class Layer(tg.Task):
    def init(self, framework):
        self.w = first_weights(framework.task_id)

    def set_epoch(self, ctx, epoch):
        before, after = ctx.task_id - 1, ctx.task_id + 1
        self.in_flight: deque[tuple[np.ndarray, np.ndarray]] = deque()
        self.gradient = np.zeros_like(self.w)
        ahead = LAYERS[-1] - ctx.task_id  # a gradient comes back after so many further forward passes
        learners = [] if before == DATA else [before]
        for k in range(MICRO_BATCHES + ahead):  # the tag of a channel is the number of its micro-batch
            if k < MICRO_BATCHES:
                ctx.compose(self.forward, ins=ctx.inbound(before, k), outs=ctx.outbound(after, k))
            if k >= ahead:
                ctx.compose(self.backward, ins=ctx.inbound(after, k - ahead), outs=ctx.outbound(learners, k - ahead))
        ctx.compose(self.descend)

    def forward(self, ins, outs):
        x = ins[0].get()
        y = x @ self.w[:-1] + self.w[-1]
        is_active = (y > 0) | (self.ctx.task_id == LAYERS[-1])  # ReLU, except in the last layer
        self.in_flight.append((x, is_active))
        outs[0].put(y * is_active)

    def backward(self, ins, outs):
        x, is_active = self.in_flight.popleft()
        dy = ins[0].get() * is_active
        self.gradient += np.vstack([x.T @ dy, dy.sum(axis=0)])
        for channel in outs:
            channel.put(dy @ self.w[:-1].T)

    def descend(self, ins, outs):
        self.w -= RATE * self.gradient

    def exit(self):
        return self.w


class Loss(tg.Task):
    def set_epoch(self, ctx, epoch):
        for k in range(MICRO_BATCHES):
            ctx.compose(self.differentiate, ins=ctx.inbound([LAYERS[-1], DATA], k), outs=ctx.outbound(LAYERS[-1], k))

    def differentiate(self, ins, outs):
        """Send the gradient of the mean cross-entropy of the batch."""
        logits, labels = (channel.get() for channel in ins)
        outs[0].put((softmax(logits, axis=1) - np.eye(WIDTHS[-1])[labels]) / BATCH)


def check(weights):
    theirs = MLPClassifier(WIDTHS[1:-1], solver="sgd", learning_rate_init=RATE, momentum=0, alpha=0)
    theirs.partial_fit(IMAGES, LABELS, classes=range(WIDTHS[-1]))  # makes its layers, which then get our first weights
    first = [first_weights(layer) for layer in LAYERS]
    theirs.coefs_, theirs.intercepts_ = [w[:-1] for w in first], [w[-1] for w in first]
    for rows in map(rows_of, range(BATCHES)):
        theirs.partial_fit(IMAGES[rows], LABELS[rows])
    for ours, matrix, bias in zip(weights, theirs.coefs_, theirs.intercepts_, strict=True):
        np.testing.assert_allclose(ours, np.vstack([matrix, bias]), atol=1e-9)
    accuracy = theirs.score(IMAGES[TRAINING:], LABELS[TRAINING:])
    checksum = zlib.crc32(np.concatenate(weights, axis=None).data)
    print(f"pipeline: test accuracy {accuracy:.4f}, with the weights of scikit-learn's MLP; checksum {checksum:08x}")


if __name__ == "__main__":
    job = tg.Job("pipeline", num_tasks=LOSS + 1, epochs=BATCHES)
    job.set_task_builder(lambda task_id: {DATA: Data, LOSS: Loss}.get(task_id, Layer)())
    status = job.start()
    if job.is_main:
        check([job.results[layer] for layer in LAYERS])
    sys.exit(status)
