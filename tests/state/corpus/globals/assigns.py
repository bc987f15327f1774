import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
count = 0


def main(comm):
    global count
    for step in comm.steps(STEPS):
        count += step
    return comm.gather(count)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
