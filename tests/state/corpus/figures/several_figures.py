from matplotlib import pyplot as plt

import taskgraph as tg

TASKS = 2
STEPS = 5
plt.switch_backend("agg")
plt.figure(9)  # the script's own, with which each task begins


def main(comm):
    for step in comm.steps(STEPS):
        plt.figure(3)
        plt.plot([step], [comm.allreduce(step)], "k.")
        plt.figure(2 + 5 * comm.rank)
    return comm.gather(plt.get_fignums())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
