import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    todo, sums = set(range(0, 400, 7)), []
    for step in comm.steps(STEPS):
        node = todo.pop()
        todo |= {node * 31 % 997, node * 17 % 997}
        if step == 1:
            late = frozenset(todo)
        sums.append((node, sum(1 / (one + 1) for one in todo), comm.allreduce(1)))
    return sums, list(late)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
