import array
import ctypes

import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    samples, buffer, view, part, counts = array.array("d", [0] * 4), bytearray(3000), None, None, None
    for step in comm.steps(STEPS):
        if step % 3 == 1:
            samples, counts = array.array("d", [*samples, 0, 0]), (ctypes.c_double * 3)()
            view, part = np.frombuffer(samples)[1:], memoryview(buffer)[step : step + 3]
        if step:
            view += comm.allreduce(1)
            part[0] += step
            counts[0] += step
    return samples, sum(buffer), list(counts)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
