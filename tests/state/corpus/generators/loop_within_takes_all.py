import numpy as np

import taskgraph as tg

TASKS = 2


class Simulation:
    def __init__(self, comm):
        self.comm, self.u, self.is_done = comm, np.arange(6.0) + comm.rank, False

    def advance(self, steps):
        time = 0.0
        for _ in self.comm.steps(steps):
            self.u = self.u + 0.1 * np.roll(self.u, 1)
            time += 0.1
            yield time, self.u
        self.is_done = True


def main(comm):
    simulation, sums = Simulation(comm), []
    for _, u in simulation.advance(12):
        sums.append(comm.allreduce(u.sum()))
    assert len(sums) == 12
    return simulation.is_done, sums


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
