import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True


def remembers(x, seen=[]):  # noqa: B006
    seen.append(x)
    remembers.calls = getattr(remembers, "calls", 0) + 1
    return len(seen)


def memorized(function):
    results = {}

    def looks_up(x):
        if x not in results:
            results[x] = function(x)
        return len(results)

    return looks_up


first, second = memorized(abs), memorized(float)


def main(comm):
    for step in comm.steps(STEPS):
        found = remembers(step), first(step), second(0)
    return comm.gather((found, remembers.calls))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
