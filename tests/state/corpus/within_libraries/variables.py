import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

import stateful
from stateful import count_in_closure

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def variables(step):
    return stateful.count(), stateful.count_elsewhere(), stateful.count_in_default(), count_in_closure()


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(variables(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
