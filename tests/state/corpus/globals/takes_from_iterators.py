import itertools

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
IDS = itertools.count()
COLORS = zip(itertools.cycle("rgb"), range(100))


def main(comm):
    found = []
    for _ in comm.steps(STEPS):
        found.append((next(IDS), next(COLORS)))
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
