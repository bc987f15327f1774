import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    best = -1
    for step in comm.steps(STEPS):
        if step < 5:
            best = step * comm.allreduce(1)
    return "best {best}".format(**locals())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
