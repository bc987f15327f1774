import array

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
GRID = np.zeros((3, 4))
ROW = GRID[1]
OBJECTS = np.array([None, 0], dtype=object)
BYTES = array.array("d", [0.0])


def main(comm):
    for step in comm.steps(STEPS):
        ROW[step % 4] += step
        OBJECTS[1] += step
        BYTES[0] += step
        BYTES.append(step)
    return comm.gather((GRID.tolist(), OBJECTS.tolist(), BYTES.tolist()))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
