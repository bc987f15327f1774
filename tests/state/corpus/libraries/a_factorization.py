import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    import scipy.sparse as sp
    from scipy.sparse.linalg import factorized, splu

    matrix = sp.diags([-1.0, 3.0, -1.0], [-1, 0, 1], shape=(9, 9), format="csc")
    lu, solve, x = splu(matrix), factorized(matrix), np.ones(9)
    for _ in comm.steps(STEPS):
        x = lu.solve(x) + solve(x) * comm.allreduce(1.0)
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
