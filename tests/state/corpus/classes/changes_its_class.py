import taskgraph as tg

TASKS = 2
STEPS = 6


class Warm:
    def __init__(self):
        self.work = 0

    def advance(self, x):
        self.work += x
        if self.work > 4:
            self.__class__ = Hot


class Hot(Warm):
    def advance(self, x):
        self.work += 10 * x


def main(comm):
    machine = Warm()
    for _ in comm.steps(STEPS):
        machine.advance(comm.allreduce(1))
    assert type(machine) is Hot
    return machine.work, type(machine)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
