import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    x = 0
    for step in comm.steps(STEPS):
        x += step
        if step == 2 * comm.rank:
            break
    return comm.gather(x)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
