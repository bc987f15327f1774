import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    unknown = float("nan")
    found, seen = {unknown: 0}, [unknown]
    for _ in comm.steps(STEPS):
        found[seen[-1]] += comm.allreduce(1)
        seen.append(unknown)
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
