"""Data-parallel logistic regression: each task has some rows, and an all-reduce sums their gradients."""

import sys
import zlib

import numpy as np
from scipy.special import expit
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import scale

import taskgraph as tg

TASKS, STEPS, RATE, DECAY = 8, 600, 0.5, 0.1
X, Y = load_breast_cancer(return_X_y=True)
X = scale(X)


class Learner(tg.Task):
    def init(self, framework):
        self.x, self.y = X[framework.task_id :: TASKS], Y[framework.task_id :: TASKS]
        self.w = np.zeros(X.shape[1])

    def set_epoch(self, ctx, epoch):
        gradient = ctx.allreduce("gradient")
        ctx.compose(self.differentiate, outs=gradient)
        ctx.compose(self.descend, ins=gradient)

    def differentiate(self, ins, outs):
        outs[0].put(self.x.T @ (expit(self.x @ self.w) - self.y))

    def descend(self, ins, outs):
        self.w -= RATE * (ins[0].get() / len(X) + DECAY * self.w)

    def exit(self):
        return self.w


job = tg.Job("logistic", TASKS, epochs=STEPS)
job.set_task_builder(lambda task_id: Learner())
status = job.start()
if job.is_main:
    w = job.results[0]
    # The weight of the samples sets the strength of the penalty relative to the loss.
    theirs = LogisticRegression(fit_intercept=False, tol=1e-10).fit(X, Y, sample_weight=1 / (DECAY * len(X)))
    np.testing.assert_allclose(w, theirs.coef_[0], atol=1e-6)
    print(f"logistic: accuracy {np.mean((X @ w > 0) == Y):.4f}, as scikit-learn; checksum {zlib.crc32(w.data):08x}")
sys.exit(status)
