import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    class Names(dict):
        def items(self):
            return sorted(self)

    names = Names()
    for step in comm.steps(STEPS):
        names[step] = comm.allreduce(step)
    return dict(names)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
