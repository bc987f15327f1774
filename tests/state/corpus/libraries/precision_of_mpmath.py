import mpmath

import taskgraph as tg

TASKS = 2
EXPECTED = ["13.030948670248162572", "13.0309486702481625716"]


def main(comm):
    mpmath.mp.dps, total = 20 + comm.rank, mpmath.matrix([[0]])
    for _ in comm.steps(3):
        comm.barrier()
        total = total + mpmath.pi + mpmath.zeta(3)
    return comm.gather(str(total[0]))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
