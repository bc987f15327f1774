import taskgraph as tg

TASKS = 1


def main(comm):
    numbers, total = (one for one in range(5)), 0
    for step in comm.steps(10):
        squares = (one * one for one in range(3))
        total += next(numbers, -step) + sum(squares)
    return total, list(numbers), list(squares)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
