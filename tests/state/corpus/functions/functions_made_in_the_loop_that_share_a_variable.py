import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def counter():
        count = 0

        def add(x):
            nonlocal count
            count += x

        def sum_to(x):
            return x + sum_to(x - 1) if x else count

        return add, sum_to

    add = sum_to = None
    for step in comm.steps(STEPS):
        if step % 3 == 0:
            add, sum_to = counter()
        add(comm.allreduce(step))
        found = sum_to(3)
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
