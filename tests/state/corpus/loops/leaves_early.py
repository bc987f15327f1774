import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    for step in comm.steps(STEPS):
        if comm.allreduce(step) >= 5 * comm.size:
            break
    return step


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
