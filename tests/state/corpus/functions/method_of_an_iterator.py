import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    class Loader:
        at = 0

        def __iter__(self):
            return self

        def __next__(self):
            self.at += 1
            return self.at

        def batch(self):
            return next(self)

    batch, total = Loader().batch, 0
    for _ in comm.steps(STEPS):
        total += batch() * comm.allreduce(1)
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
