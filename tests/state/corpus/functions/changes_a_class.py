import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    class Clock:
        time, ticks, field = 0.0, [], np.zeros(3)

        def tick(self):
            type(self).time += 0.5
            self.ticks.append(self.time)
            Clock.field += comm.allreduce(1)

    clock = Clock()
    for _ in comm.steps(STEPS):
        clock.tick()
    return Clock.time, clock.ticks, clock.field


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
