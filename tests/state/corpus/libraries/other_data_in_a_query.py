import datetime
import enum

import pandas as pd

import taskgraph as tg

TASKS = 2


class Color(enum.Enum):
    RED = 1
    BLUE = 2


def main(comm):
    frame = pd.DataFrame({"day": pd.date_range("2020-01-01", periods=20), "x": range(20)})
    frame["color"] = [Color.RED, Color.BLUE] * 10
    found, day, color, wanted, some = [], frame.day[0], Color.RED, {0}, frame.day[:1]
    for step in comm.steps(5):
        for text in ("day == @day", "color != @color", "x in @wanted", "day in @some"):
            found.append(len(frame.query(text)))
        day, color = datetime.datetime(2020, 1, 1 + step), Color.BLUE  # noqa: F841
        wanted, some = set(range(step + 2)), [frame.day[step], datetime.datetime(2020, 1, 9)]  # noqa: F841
    return found, comm.rank


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
