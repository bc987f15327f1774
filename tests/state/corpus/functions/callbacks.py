import contextlib

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    closed = []
    with contextlib.ExitStack() as stack:
        for step in comm.steps(STEPS):
            stack.callback(closed.append, comm.allreduce(step))
    return closed


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
