import re
import sys

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def compute(text):
    """Find variables as numexpr and DuckDB do."""
    names = sys._getframe(1).f_locals
    return eval(text, {name: np.asarray(names[name]) for name in re.findall(r"[a-z]+", text)})


FASTER = "v - 0.1 * x"


def main(comm, further="x + 0.1 * v"):
    x, v = np.ones(3), 0.0
    for _ in comm.steps(STEPS):
        v = compute(FASTER)  # noqa: F841
        x = compute(further)
        x = compute(f"{comm.allreduce(1.0)} * x")
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
