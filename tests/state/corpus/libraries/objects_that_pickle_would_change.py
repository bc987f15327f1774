import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

import stateful

TASKS = 1
EXPECTED = (False, 1, 1, [1], 3.14)


def main(comm):
    constant, made = stateful.Constant(), []
    for step in comm.steps(3):
        made.append((stateful.Query(), stateful.Fraction(1, step), stateful.Time(step), stateful.individual([step])))
    query, fraction, time, individual = made[1]
    return query.has_limit(), fraction.under, time.day, list(individual), constant.__getstate__()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
