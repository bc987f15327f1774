import functools

import taskgraph as tg

TASKS = 3
EXPECTED = [0, 10, 20]
number = None


@functools.cache
def first_cell(cells):
    return cells * number


def main(comm):
    global number
    number, total = comm.rank, 0
    for step in comm.steps(5):
        total += first_cell(step)
        comm.barrier()
    return comm.gather(total)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
