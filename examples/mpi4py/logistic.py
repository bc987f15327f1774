"""Data-parallel logistic regression: each rank has some rows, and an all-reduce sums their gradients."""

import zlib

import numpy as np
from mpi4py import MPI
from scipy.special import expit
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import scale

STEPS, RATE, DECAY = 600, 0.5, 0.1
X, Y = load_breast_cancer(return_X_y=True)
X = scale(X)

comm = MPI.COMM_WORLD
x, y = X[comm.rank :: comm.size], Y[comm.rank :: comm.size]
w, gradient = np.zeros(X.shape[1]), np.empty(X.shape[1])
for _ in range(STEPS):
    comm.Allreduce(x.T @ (expit(x @ w) - y), gradient)
    w -= RATE * (gradient / len(X) + DECAY * w)

if comm.rank == 0:
    # The weight of the samples sets the strength of the penalty relative to the loss.
    theirs = LogisticRegression(fit_intercept=False, tol=1e-10).fit(X, Y, sample_weight=1 / (DECAY * len(X)))
    np.testing.assert_allclose(w, theirs.coef_[0], atol=1e-6)
    print(f"logistic: accuracy {np.mean((X @ w > 0) == Y):.4f}, as scikit-learn; checksum {zlib.crc32(w.data):08x}")
