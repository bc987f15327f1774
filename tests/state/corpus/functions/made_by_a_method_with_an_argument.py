import taskgraph as tg

TASKS = 3
STEPS = 9


class Halved:
    def __new__(cls, _):
        return object.__new__(cls)

    def __init__(self, x):
        self.x = x / 2


def main(comm):
    half = Halved(1)
    for _ in comm.steps(STEPS):
        half = Halved(half.x)
    return half.x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
