import functools

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    opener, read, found = open, functools.partial(open, encoding="utf8"), []
    for _ in comm.steps(STEPS):
        with opener(__file__) as file, read(__file__) as again:
            found.append((len(file.read()), comm.allreduce(len(again.read()))))
    return found, opener is open


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
