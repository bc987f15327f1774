import functools

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True


def slow(x):
    return x + 1


current = functools.partial(slow)


def main(comm):
    global slow, current
    total = 0
    for step in comm.steps(STEPS):
        total += slow(step) + current(step)
        if step == 3:
            slow, current = abs, float
    return comm.gather(total)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
