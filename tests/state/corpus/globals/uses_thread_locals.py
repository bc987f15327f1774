import threading

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
OF_THREAD = threading.local()
OF_THREAD.seen = []


def main(comm):
    own = threading.local()
    for step in comm.steps(STEPS):
        OF_THREAD.seen.append(step)
        OF_THREAD.last = own.last = step
        comm.barrier()
    return comm.gather((OF_THREAD.seen, OF_THREAD.last, own.last))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
