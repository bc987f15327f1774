from functools import cached_property

import numpy as np
import scipy.sparse
from scipy.sparse.linalg import splu

import taskgraph as tg

TASKS = 2
LIKE_A_PLAIN_LOOP = True


class Rod:
    def __init__(self):
        self.a = scipy.sparse.diags_array([-1.0, 3.0, -1.0], offsets=[-1, 0, 1], shape=(4, 4)).tocsc()
        self.u = np.ones(4)

    @cached_property
    def lu(self):
        return splu(self.a)


def main(comm):
    rod = Rod()
    for _ in comm.steps(6):
        rod.u = rod.lu.solve(rod.u + 1)
    return comm.gather(rod.u.tolist())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
