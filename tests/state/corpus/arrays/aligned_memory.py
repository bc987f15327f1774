import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    memory = np.empty(800 + 64, np.uint8)
    start = -memory.ctypes.data % 64
    state, others = memory[start : start + 800].view(float), []
    state[:] = 0
    for step in comm.steps(STEPS):
        state += comm.allreduce(1)
        others.append(np.empty(step + 700, np.uint8))  # so that the memory after a restart is another
    return state.min(), state.max()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
