import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # Python refuses to print them
    power, history = 10**5000, [[]]
    for _ in comm.steps(STEPS):
        power = comm.allreduce(power)
        history.append(power)
    return [hash(one) for one in history[1:]]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
