import matplotlib.pyplot as plt

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
CURVES, AXES = plt.subplots(num="curves", clear=True)


def main(comm):
    for step in comm.steps(STEPS):
        plt.plot([0, step])
        comm.barrier()
    return comm.gather((len(AXES.lines), plt.gcf() is CURVES))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
