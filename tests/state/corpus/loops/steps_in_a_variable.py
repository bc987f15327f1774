import taskgraph as tg

TASKS = 3
STEPS = 9
LIKE_A_PLAIN_LOOP = True


def main(comm):
    steps = comm.steps(STEPS) if hasattr(comm, "steps") else range(STEPS)
    x = []
    for step in steps:
        if comm.allreduce(step) >= 3 * comm.size:
            break
        for inner in steps:  # like a range, it begins anew
            x.append((step, inner))
    for step in comm.steps(2) if hasattr(comm, "steps") else range(2):
        x.append(step)
    return comm.gather(x)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
