"""A pool with each kind of record: results found by content, results that need their seed, and a handled failure."""

import os
import random
import signal

import taskgraph as tg
from sample import report


def work(step):
    os.write(1, f"step {step}\n".encode())
    if step == 2:
        raise KeyError(step)
    return random.random() if step % 2 else step


def main(pool):
    results = []
    for step in range(10):
        if os.environ.get("STOP_AT") == str(step):
            os.kill(os.getpid(), signal.SIGUSR1)
        future = pool.submit(work, step)
        results.append(repr(future.exception() or future.result()))
    return results


report(tg.pool(main, name="pooled"))
