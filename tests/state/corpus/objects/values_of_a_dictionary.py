import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    weights = {"a": 0, "b": 1}
    values = weights.values()
    for step in comm.steps(STEPS):
        weights["a"] = weights["a"] + step + comm.allreduce(1)
    return sum(values)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
