import taskgraph as tg

TASKS = 3
STEPS = 9


class Diverged(Exception):
    def __init__(self, step, error):
        super().__init__(f"step {step}: {error}")
        self.step = step


def main(comm):
    last, total = None, 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(last.step if last else 0)
        try:
            raise Diverged(step, 0.5)
        except Diverged as error:
            last = error
    return total, str(last)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
