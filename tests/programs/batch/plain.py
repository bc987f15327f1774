"""What the programs of this folder compute, without taskgraph: six cells in a ring, which mix in their neighbors.

All of them take the number of epochs, the milliseconds of an epoch, and optionally the number of floats of a cell.
"""

import hashlib
import sys
import time

import numpy as np

CELLS = 6


def arguments():
    epochs, ms, size = map(int, [*sys.argv[1:], "1000"][:3])
    return epochs, ms / 1000, size


def first(cell, size):
    return np.random.default_rng(cell).random(size)


def advance(u, edge, epoch):
    u[:500] = np.sin(3 * u[-500:] + edge + epoch)
    u[-500:] += u[:500]


def begin(epoch, seconds):
    print(f"epoch {epoch}", flush=True)
    time.sleep(seconds)


def digest(u):
    return hashlib.sha256(u).hexdigest()[:16]


def lines(digests):
    return [f"result {cell} {one}" for cell, one in enumerate(digests)]


def results(epochs, size=1000, count=CELLS):
    cells = [first(cell, size) for cell in range(count)]
    for epoch in range(epochs):
        edges = [u[:500].copy() for u in cells]
        for cell, u in enumerate(cells):
            advance(u, edges[cell - 1], epoch)
    return frozenset(lines(map(digest, cells)))
