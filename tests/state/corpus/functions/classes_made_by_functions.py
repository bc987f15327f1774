import collections
import dataclasses
import enum

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    phase = enum.Enum("phase", "WARM RUN")
    point, pair = collections.namedtuple("point", "x y"), dataclasses.make_dataclass("pair", ["a"])
    plan, here, both = [phase.WARM, phase.RUN], point(0, 0), pair(0)
    found, made = [], []
    for step in comm.steps(STEPS):
        found.append(plan[step % 2] is phase.RUN)
        here, both = point(here.x + comm.allreduce(1), 0), pair(both.a + 1)
        made += [here, both]
    return found, here, [type(one) in (point, pair) for one in made]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
