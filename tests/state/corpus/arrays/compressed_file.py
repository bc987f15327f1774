import tempfile

import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    with tempfile.TemporaryDirectory() as directory:
        np.savez(f"{directory}/wind.npz", wind=np.arange(9.0))
        data, total = np.load(f"{directory}/wind.npz"), 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(data["wind"][step])
    data.close()
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
