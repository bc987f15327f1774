import sys
from pathlib import Path

import numpy as np

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

import stateful

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def flag(step):
    stateful.initialize()
    return np.random.rand()


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(flag(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
