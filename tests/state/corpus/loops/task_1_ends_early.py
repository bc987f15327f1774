import sys

import taskgraph as tg

TASKS = 2
STEPS = 9
EXPECTED = 8


def main(comm):
    for step in comm.steps(STEPS):
        if comm.rank == 1 and step == 3:
            sys.exit()
    return step


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
