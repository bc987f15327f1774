import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    counts = dict.fromkeys("abcdefgh", 0)
    items, values, last, keys, seen = iter(counts.items()), iter(counts.values()), reversed(counts.items()), None, []
    for step in comm.steps(STEPS):
        seen += [next(items), next(values), next(last), keys and len(keys)]
        for name in counts:
            counts[name] += comm.allreduce(1)
        if step == 2:
            later = {1: 2}
            keys = later.keys()
        if step > 2:
            later[step] = step
    return seen


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
