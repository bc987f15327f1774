import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
world = None


def average(x):
    return world.allreduce(x) / world.size


def main(comm):
    global world
    world, total = comm, 0
    for step in world.steps(STEPS):
        total += average(step)
    return comm.gather(total)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
