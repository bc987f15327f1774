"""Classify handwritten digits by logistic regression. Each task has a share of the training images.

mpirun -n 8 python examples/run/digits.py
"""

import numpy as np
from scipy.special import softmax
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import train_test_split

import taskgraph as tg

images, labels = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(images / 16, labels, test_size=0.2, random_state=0)


def fit(comm):
    x, y = x_train[comm.rank :: comm.size], np.eye(10)[y_train[comm.rank :: comm.size]]
    rate = 2 / (2 + comm.allreduce(np.sum(x**2)))  # below the inverse of the largest curvature
    weights = ahead = np.zeros((64, 10))
    for step in comm.steps(500):  # Nesterov's method
        gradient = comm.allreduce(x.T @ (softmax(x @ ahead, axis=1) - y)) + ahead
        old, weights = weights, ahead - rate * gradient
        ahead = weights + step / (step + 3) * (weights - old)
    return weights


if __name__ == "__main__":
    weights = tg.run(fit, tasks=8)
    if weights is not None:
        ours = np.mean(np.argmax(x_test @ weights, axis=1) == y_test)
        theirs = LogisticRegression(fit_intercept=False, max_iter=1000).fit(x_train, y_train).score(x_test, y_test)
        print(f"digits: test accuracy {ours:.4f}, scikit-learn's LogisticRegression {theirs:.4f}")
        assert ours == theirs
