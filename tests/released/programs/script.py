"""A script with `tg.steps`: two loops, a generator of random numbers, and a file."""

import time

import numpy as np
from sample import HERE, bits, reached, report

import taskgraph as tg

rng, u = np.random.default_rng(1), np.zeros(600)
inner = u[1:4]
log = open(f"{HERE}/script.log", "w")
for step in tg.steps(3):
    u += step
for step in tg.steps(8):
    reached(0, step)
    inner += rng.integers(100, size=3)
    print(step, inner, file=log)
    time.sleep(0.3)  # so that the ranks meet before each step
log.close()
report((bits(u[:5]), open(f"{HERE}/script.log").read()))
