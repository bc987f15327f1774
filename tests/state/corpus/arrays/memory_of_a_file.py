import io

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    view = io.BytesIO(bytes(8)).getbuffer()
    for step in comm.steps(STEPS):
        view[step] = comm.allreduce(step)
    return bytes(view)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
