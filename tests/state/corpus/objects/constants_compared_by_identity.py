import taskgraph as tg

TASKS = 3
STEPS = 9
IDLE, BUSY = "idle", "busy"


def main(comm):
    state, worked = IDLE, 0
    for step in comm.steps(STEPS):
        if state is IDLE:
            worked += comm.allreduce(1)
            state = BUSY if step % 2 else IDLE
        elif state is BUSY:
            state = IDLE
    return worked


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
