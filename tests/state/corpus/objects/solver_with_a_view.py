import collections
import types
from dataclasses import dataclass

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


@dataclass(slots=True)
class Counter:
    n: int = 0


class Solver:
    def __init__(self, comm):
        self.comm = comm
        self.field = np.zeros(8)
        self.inner = self.field[1:-1]
        self.last = collections.deque(maxlen=3)

    def step(self):
        self.inner += self.comm.allreduce(1.0)
        self.last.append(self.field.sum())


def main(comm):
    solver, counter, options = Solver(comm), Counter(), types.SimpleNamespace(rate=1.0)
    for _ in comm.steps(STEPS):
        solver.step()
        counter.n += 1
        options.rate *= 0.5
    return solver.field, list(solver.last), counter.n, options.rate


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
