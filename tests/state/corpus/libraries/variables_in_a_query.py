import numpy as np
import pandas as pd

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    frame, least, found = pd.DataFrame({"x": np.arange(20.0)}), 0, []
    for step in comm.steps(STEPS):
        found.append(len(frame.query("x > @least")))
        least = step * comm.allreduce(1)  # noqa: F841
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
