import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # they are stored apart from the rest of the state
    constant, state = np.arange(5000.0), np.zeros((100, 200), order="F")
    part, found, text = state[10:20], [], b""
    received = comm.allgather(np.full(1000, comm.rank))
    for step in comm.steps(STEPS):
        state[step] += step * constant[:200]
        part[0] += 1
        found.insert(step % 2, np.full(600 + 10 * step, step))
        last = found[0]
        text += bytes([step]) * 3000
        comm.send(np.full(900, step), (comm.rank + 1) % comm.size)
        if step:
            part[1, :100] += comm.recv(source=(comm.rank - 1) % comm.size)[:100]
    part += 1
    return state.sum(), part.sum(), [array.sum() for array in found], last is found[0], text[::1000], received[1].sum()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
