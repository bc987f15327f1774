import ctypes

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    library, counts = ctypes.CDLL("libm.so.6"), (ctypes.c_double * 3)()
    library.cos.restype, library.cos.argtypes = ctypes.c_double, [ctypes.c_double]
    x = 1.0
    for step in comm.steps(STEPS):
        x = library.cos(x + comm.allreduce(1))
        counts[step % 3] += x
    return list(counts)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
