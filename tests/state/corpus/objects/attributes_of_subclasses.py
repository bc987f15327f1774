import random

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


class Field(np.ndarray):
    time = 0.0


class Log(dict):
    total = 0


class Dice(random.Random):
    throws = 0


def main(comm):
    field, log, dice = np.zeros(3).view(Field), Log(), Dice(comm.rank)
    for step in comm.steps(STEPS):
        field += comm.allreduce(dice.randint(1, 6))
        field.time += 0.5
        log[step] = field.sum()
        log.total += 1
        dice.throws += 1
    return np.asarray(field), field.time, dict(log), log.total, dice.throws


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
