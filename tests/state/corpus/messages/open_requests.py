import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    others = [task for task in range(comm.size) if task != comm.rank]
    waiting = [comm.irecv(source=task) for task in others]
    for step in comm.steps(STEPS):
        for task in others:
            comm.isend((comm.rank, step), task)
        found = [request.wait() for request in waiting]
        waiting = [comm.irecv(source=task) for task in others]
    for task in others:
        comm.send("last", task)
    return found, [request.wait() for request in waiting]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
