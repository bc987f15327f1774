import collections

import taskgraph as tg


class Groups(collections.defaultdict):
    def __init__(self, name):
        super().__init__(list)
        self.name = name


TASKS = 2
STEPS = 6


def main(comm):
    for step in comm.steps(STEPS):
        if step == 0:
            groups = Groups("even")
        groups[step % 2].append(comm.allreduce(step))
    return groups.name, dict(groups)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
