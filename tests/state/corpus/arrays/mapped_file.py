import tempfile

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    with tempfile.NamedTemporaryFile() as file:
        np.save(file, np.arange(12.0))
        file.flush()
        data = np.load(file.name, mmap_mode="r")
    total = 0.0
    for step in comm.steps(STEPS):
        total += data[step] * comm.allreduce(1)
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
