import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    x = 0
    for _ in comm.steps(STEPS):
        x += comm.allreduce(1)
        if x > 10:
            break
    y = comm.allreduce(x)
    for _ in comm.steps(STEPS):
        x -= comm.allreduce(1)
    return x, y


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
