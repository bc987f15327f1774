import taskgraph as tg

TASKS = 1
EXPECTED = (3, ("handled",))


def main(comm):
    def numbers():
        try:
            raise KeyError("handled")
        except KeyError:
            yield from range(4)
            raise

    drawn = numbers()
    next(drawn)
    for _ in comm.steps(3):
        last = next(drawn)
    try:
        next(drawn)
    except KeyError as error:
        return last, error.args


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
