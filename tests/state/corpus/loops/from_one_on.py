import taskgraph as tg

TASKS = 3


def main(comm):
    found = []
    for step in comm.steps(3, 7):
        found.append(comm.allreduce(step))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
