import taskgraph as tg

TASKS = 1


def main(comm):
    pairs, total = enumerate(map(abs, (2 * one for one in range(100)))), 0
    for _ in comm.steps(10):
        total += sum(next(pairs))
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
