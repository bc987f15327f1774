import functools

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True


class Run:
    @functools.cached_property
    def losses(self):
        return []

    @functools.cached_property
    def times(self):
        return []


RUN = Run()
RUN.losses.append("before")


def main(comm):
    for step in comm.steps(STEPS):
        RUN.losses.append(step)
        RUN.times.append(step)
    return comm.gather((RUN.losses, RUN.times))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
