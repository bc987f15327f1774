import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

import stateful

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def of_thread(step):
    return stateful.count_in_thread()


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(of_thread(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
