import threading

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    is_late, found = threading.Event(), []
    for step in comm.steps(STEPS):
        if step == 3:
            is_late.set()
        found.append((is_late.is_set(), comm.allreduce(1)))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
