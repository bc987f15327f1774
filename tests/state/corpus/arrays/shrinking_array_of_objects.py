import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    jobs, total = np.empty(9, object), 0
    jobs[:] = [[at] for at in range(9)]
    for _ in comm.steps(STEPS):
        total += comm.allreduce(jobs[0][0])
        jobs[-1][0] += 1
        jobs = jobs[1:]
    return total, jobs


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
