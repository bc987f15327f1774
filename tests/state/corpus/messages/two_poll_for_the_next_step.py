import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # task 0 waits at a boundary, and the others let each other run
    found = []
    for step in comm.steps(STEPS):
        if comm.rank == 0 and step % 2:
            comm.send(step, 1), comm.send(step, 2)
        elif comm.rank and step % 2 == 0 and step < STEPS - 1:
            while not comm.iprobe(source=0):
                pass
            found.append(comm.recv(source=0))
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
