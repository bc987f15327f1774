import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    missing = object()

    def get(value=missing):
        return value is missing

    found = []
    for _ in comm.steps(STEPS):
        found.append((get(), get(missing), get(comm.allreduce(1))))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
