import pandas as pd

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    ratings = pd.DataFrame({"user": range(10), "rating": range(10)})
    scores, columns, groups = pd.Series([1.0, 2.0], index=list("ab")), ratings.columns, ratings.groupby("user")
    total = 0
    for step in comm.steps(STEPS):
        total += int(ratings.rating.sum()) + comm.allreduce(1) + len(columns) + len(groups.sum())
        ratings.loc[step, "rating"] += 1
        scores["b"] += step
        if step == 3:
            ratings = pd.concat([ratings, ratings.head(1)], ignore_index=True)
        best = ratings.sort_values("rating").head(3)
    return total, ratings, scores, best


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
