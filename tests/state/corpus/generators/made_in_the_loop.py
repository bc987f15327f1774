import taskgraph as tg

TASKS = 1


def main(comm):
    total = 0
    for step in comm.steps(20):
        if step % 7 == 0:
            numbers = (first * one for first in (step,) for one in range(100))
        total = 2 * total + next(numbers)
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
