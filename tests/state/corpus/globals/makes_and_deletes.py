import types

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
best = None
doomed = "until the last step"


def main(comm):
    global best, made, doomed
    for step in comm.steps(STEPS):
        best = made = types.SimpleNamespace(step=step)
        if step == STEPS - 1:
            del doomed
    return comm.gather((best.step, best is made, "doomed" in globals()))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
