import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    error = None
    try:
        for step in comm.steps(STEPS):
            if step == 3:
                raise KeyError(step)
    except KeyError as found:
        error = found
    for _ in comm.steps(3):
        comm.barrier()
    return repr(error)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
