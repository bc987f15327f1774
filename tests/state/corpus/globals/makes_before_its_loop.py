import types

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
TABLE = {"inner": {"total": 0}, "rows": [[]]}


def main(comm):
    global model
    model = types.SimpleNamespace(x=np.ones(2))
    x = model.x
    for step in comm.steps(STEPS):
        x += step
        TABLE["rows"][0].append(model)
    return comm.gather((model.x.tolist(), x is model.x, all(one is model for one in TABLE["rows"][0])))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
