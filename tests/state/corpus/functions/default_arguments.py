import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def remember(x, seen=[], *, last={}):  # noqa: B006
        seen.append(x)
        last["x"] = last.get("x", 0) + x
        return sum(seen), last["x"]

    found = None
    for step in comm.steps(STEPS):
        found = remember(comm.allreduce(step))
    return found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
