import taskgraph as tg

TASKS = 1


def main(comm):
    def adder():
        total = 0
        while True:
            total += yield total

    adds = adder()
    next(adds)
    for step in comm.steps(10):
        total = adds.send(step)
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
