import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    memory = memoryview(bytearray(8))
    for step in comm.steps(STEPS):
        memory[step % 8] += 1
    return bytes(memory)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
