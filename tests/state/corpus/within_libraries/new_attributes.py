import builtins
import json

import numpy as np

import taskgraph as tg

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def new_attributes(step):
    np.calls = getattr(np, "calls", 0) + 1
    builtins.calls = getattr(builtins, "calls", 0) + 2
    json.JSONEncoder.item_separator += " " * (step == 1)
    return np.calls, builtins.calls, json.JSONEncoder().encode([1, 2])


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(new_attributes(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
