import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    log = []
    hooks = [lambda step: log.append(step)]
    for step in comm.steps(STEPS):
        if step == 1:
            hooks.append(lambda step: log.append(-step))
        for hook in hooks:
            hook(step * comm.allreduce(1))
    return log


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
