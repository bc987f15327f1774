import taskgraph as tg

TASKS = 3
STEPS = 9


class Solver:
    def __init__(self):
        self.x = 1.0

    def advance(self):
        self.x *= 1.5

    def leap(self):
        self.x *= 2


def main(comm):
    class Faster(Solver):
        pass

    solver = Faster()
    for step in comm.steps(STEPS):
        if step == 4:
            Faster.advance = Solver.leap
        solver.advance()
    return solver.x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
