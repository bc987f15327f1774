import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # sent in one step, received in the next
    right, x = (comm.rank + 1) % comm.size, 1.0
    comm.send(x, right)
    for _ in comm.steps(STEPS):
        x += comm.recv(source=(comm.rank - 1) % comm.size)
        comm.send(x, right)
    return x


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
