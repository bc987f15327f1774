import matplotlib
import pandas as pd

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
COLUMN = pd.Series([1, 2])


def main(comm):
    for step in comm.steps(STEPS):
        if step == 2:
            pd.set_option("display.precision", step)
            matplotlib.rcParams["lines.linewidth"] = 5.0
        comm.barrier()
    found = repr(COLUMN / 3), matplotlib.rcParams["lines.linewidth"]
    pd.reset_option("display.precision")
    matplotlib.rcdefaults()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
