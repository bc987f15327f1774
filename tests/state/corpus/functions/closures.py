import functools

import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    seen = []

    def momentum(beta):
        speed = np.zeros(2)

        def update(gradient):
            speed[:] = beta * speed + gradient
            return speed

        return update

    update, w, call = momentum(0.9), np.zeros(2), functools.partial(seen.append)
    for _ in comm.steps(STEPS):
        w -= 0.1 * update(comm.allreduce(1.0))
        call(float(w[0]))
    return w, seen


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
