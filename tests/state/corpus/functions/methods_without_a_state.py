import re
import sys

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    write, digit = sys.__stdout__.write, re.compile("[0-9]").match
    for step in comm.steps(STEPS):
        write("" if digit(str(step)) else "?")
    return comm.allreduce(1)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
