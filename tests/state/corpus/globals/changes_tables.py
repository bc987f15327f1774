import pandas as pd

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
FRAME, COLUMN = pd.DataFrame({"a": [1.0, 2.0]}), pd.Series([1, 2])


def main(comm):
    for step in comm.steps(STEPS):
        FRAME.loc[0, "a"] += step
        FRAME[f"{step}"] = step
        COLUMN[1] += step
    return comm.gather((FRAME.to_dict(), COLUMN.tolist()))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
