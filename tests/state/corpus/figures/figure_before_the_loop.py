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
    figure, (left, right) = plt.subplots(1, 2)
    (line,), image, losses = left.plot([], []), right.imshow([[0, 1]], vmax=9), []
    figure.colorbar(image)
    for step in comm.steps(STEPS):
        losses.append(comm.allreduce(step))
        line.set_data(range(len(losses)), losses)
        left.relim()
        left.autoscale_view()
        image.set_data([[step, 1]])
    return printed(figure)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
