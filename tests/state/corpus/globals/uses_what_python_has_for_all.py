import decimal
import functools
import logging
from contextvars import ContextVar

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
log = None
COSTS = [1, 2, 3, 4, 5, 6, 7]


@functools.lru_cache(maxsize=100)
def total_cost(n):
    return 0 if n == 0 else COSTS[n - 1] + total_cost(n - 1)


HISTORY = ContextVar("history")
HISTORY.set([])


def main(comm):
    global log
    log = logging.getLogger("outside")
    decimal.getcontext().prec = 5
    found = []
    for step in comm.steps(STEPS):
        log.debug("step %d", step)
        HISTORY.get().append(step)
        found.append((total_cost(step), decimal.Decimal(1) / 3))
        comm.barrier()
    return comm.gather((found, HISTORY.get()))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
