import itertools

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    colors, numbers, keys, found = itertools.cycle("abc"), itertools.count(), iter(dict.fromkeys(range(STEPS))), []
    for _ in comm.steps(STEPS):
        found.append((next(colors), next(numbers), next(keys)))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
