import hashlib
import io

from matplotlib import pyplot as plt

import taskgraph as tg

TASKS = 2
STEPS = 5
plt.switch_backend("agg")
plt.figure(9)  # the script's own, with which each task begins


def printed(figure):
    file = io.BytesIO()
    figure.savefig(file, format="png")
    return hashlib.sha256(file.getvalue()).hexdigest()


def main(comm):
    for step in comm.steps(STEPS):
        plt.plot([step], [comm.allreduce(step)], "k.")
    return printed(plt.gcf()), len(plt.gca().lines), plt.get_fignums()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
