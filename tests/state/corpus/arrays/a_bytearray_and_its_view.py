import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    buffer = bytearray(8)
    for step in comm.steps(STEPS):
        buffer[step % 8] += comm.allreduce(1)
    return bytes(buffer)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
