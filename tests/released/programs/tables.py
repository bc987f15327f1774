"""Tables of pandas, and objects of other libraries that taskgraph copies in a way of its own."""

import weakref

import numpy as np
import pandas as pd
import shapely
import sympy
from sample import HERE, reached, report

import taskgraph as tg

SCORES = pd.DataFrame({"score": [0, 0]})


def compute(comm):
    frame = pd.DataFrame({"count": np.arange(3), "share": [0.5, 1.5, 2.5], "name": list("abc")})
    totals = pd.Series([0, 0], index=["even", "odd"])
    chunks = pd.read_csv(f"{HERE}/numbers.csv", chunksize=2)
    pd.set_option("display.precision", 3)
    parts, summary, formula, shape, gone = [], None, None, None, None
    for step in comm.steps(12):
        reached(comm.rank, step)
        frame["count"] += comm.allreduce(step)
        frame.loc[step % 3, "share"] /= 2
        totals.iloc[step % 2] += int(next(chunks)["square"].sum())
        SCORES.loc[step % 2, "score"] += step + comm.rank
        parts.append(pd.DataFrame({"day": [pd.Timestamp(2020, 1, 1 + step)], "kind": pd.Categorical(["x"])}))
        if step == 1:
            summary = frame[["count"]].copy()
            gone = weakref.proxy(set())
            summary.origin = "step 1"
            formula = sympy.Mul(2, sympy.Symbol("x") + 1, evaluate=False)
            shape = shapely.set_precision(shapely.Point(1, 2), 0.5)
    days = [str(day.date()) for day in pd.concat(parts)["day"]]
    others = [summary.origin, summary["count"].tolist(), str(formula), float(shapely.get_precision(shape))]
    others += [type(gone).__name__, SCORES["score"].tolist()]
    return comm.gather([frame.to_dict("list"), totals.tolist(), days, others, pd.get_option("display.precision")])


if __name__ == "__main__":
    with open(f"{HERE}/numbers.csv", "a+") as file:
        if not file.tell():
            file.writelines(["row,square\n", *(f"{row},{row * row}\n" for row in range(30))])
    report(tg.run(compute, tasks=2, name="tables"))
