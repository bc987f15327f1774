import numpy as np

import taskgraph as tg

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def main(comm):
    tracers = np.zeros(2, [("x", "f8"), ("visited", "O")])
    tracers["visited"] = [[], [0]]
    first = tracers["visited"][0]
    for step in comm.steps(6):
        if step % 2:
            tracers = np.concatenate([tracers, tracers[-1:]])
        tracers["x"] += 1
        tracers["visited"][0].append(step)
    return comm.gather((tracers.tolist(), first))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
