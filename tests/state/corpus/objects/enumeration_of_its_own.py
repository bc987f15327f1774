import enum

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    class Phase(enum.Enum):
        WARM_UP = 1
        RUN = 2

    plan, found = [Phase.WARM_UP] * 3 + [Phase.RUN] * STEPS, 0
    for step in comm.steps(STEPS):
        found += (plan[step] is Phase.RUN) * comm.allreduce(1)
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
