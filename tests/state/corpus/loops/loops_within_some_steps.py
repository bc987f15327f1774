import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def validate():
        error = 0.0
        for part in comm.steps(5):
            error += comm.allreduce(part * x)
            if error > 1e4:
                return -1.0
        return error

    x, found = 1.0, []
    for step in comm.steps(STEPS):
        x += comm.allreduce(1)
        if step % 3 == 2:
            found.append(validate())
    return x, found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
