import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    half, x = comm.Split(comm.rank % 2), 0
    for _ in comm.steps(STEPS):
        x += half.allreduce(comm.rank)
    return comm.allgather((half.rank, half.size, x))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
