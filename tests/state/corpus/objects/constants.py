import functools
import json
import struct

import numpy as np

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    packer, decoder, twice = struct.Struct("d"), json.JSONDecoder(), np.vectorize(lambda x: 2 * x)
    by_size, total = functools.cmp_to_key(lambda a, b: a - b), 0
    for step in comm.steps(STEPS):
        total += packer.size + decoder.decode(str(step)) + twice(np.arange(3)).sum() + sorted([2, 1], key=by_size)[0]
        comm.barrier()
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
