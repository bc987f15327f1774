"""Maps whose calls draw random numbers and depend on the previous map: ``pool_draws.py MAPS CALLS SECONDS``."""

import taskgraph as tg  # isort: skip

import random
import sys
import time

from numpy.random import rand

MAPS, CALLS, SECONDS = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])


def draw(table, item):
    time.sleep(2 * SECONDS * rand())
    table[item] += random.random()
    return table.mean()


def main(pool):
    table = rand(10_000)
    for number in range(MAPS):
        table[:CALLS] += list(pool.map(draw, [table] * CALLS, range(CALLS)))
        print(f"map {number}")
    return float(table.sum())


if (result := tg.pool(main, name="draws", seed=0)) is not None:
    print(f"result {result.hex()}")
