import decimal
import os
from contextvars import ContextVar

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
EXACTNESS = ContextVar("exactness", default=0)


def main(comm):
    for step in comm.steps(STEPS):
        if step == 2:
            np.seterr(divide="ignore")
            np.set_printoptions(precision=step)
            decimal.getcontext().prec = 5
            EXACTNESS.set(step)
            os.environ["TASKS_OF_TESTS"] = f"{step}"
        comm.barrier()
    found = os.environ.pop("TASKS_OF_TESTS")
    return comm.gather((np.geterr(), f"{np.ones(1) / 3}", decimal.Decimal(1) / 3, EXACTNESS.get(), found))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
