"""The arithmetic of the real solver in `wire.py`: conjugate gradients for Poisson's equation, on a strip of a grid."""

import numpy as np


class Strip:
    """A square of the grid. The squares of the ranks form a ring, and the solution is zero at their sides.

    An iteration is `multiply`, `advance` and `turn`. The first two return their part of a dot product. `keep` gets the
    name and the first value of each array that outlives an iteration.
    """

    def __init__(self, width, rank, keep=lambda name, array: array):
        source = np.random.default_rng(rank).normal(size=(width, width))
        self.x, self.r, self.p = keep("x", np.zeros_like(source)), keep("r", source), keep("p", source.copy())
        self.residual = keep("residual", np.zeros(1))

    def multiply(self, above, below):
        p, q = self.p, 4 * self.p
        q[1:] -= p[:-1]
        q[:-1] -= p[1:]
        q[:, 1:] -= p[:, :-1]
        q[:, :-1] -= p[:, 1:]
        q[0] -= above
        q[-1] -= below
        return q, np.array([np.vdot(p, q), np.vdot(p, self.r)])

    def advance(self, q, dots):
        length = dots[1] / dots[0]
        self.x += length * self.p
        self.r -= length * q
        self.residual[0] = dots[1]
        return np.array([np.vdot(self.r, self.r)])

    def turn(self, residual):
        self.p *= residual[0] / self.residual[0]
        self.p += self.r
        self.residual[0] = residual[0]
