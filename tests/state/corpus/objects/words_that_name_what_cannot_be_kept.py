import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    rows, found = iter([0]), []
    for step in comm.steps(STEPS):
        rows = (comm.allreduce(row) for row in range(step))
        found.append({"rows": sum(rows)})
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
