import taskgraph as tg

TASKS = 3


def main(comm):
    total = 0
    for step in comm.steps(5, None):
        total += comm.allreduce(step)
        if step == 9:
            break
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
