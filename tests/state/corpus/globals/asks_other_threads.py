import functools
import time
from concurrent.futures import ThreadPoolExecutor

import taskgraph as tg

TASKS = 3
EXPECTED = [0, 10, 20]


class Config:
    rank = 0


@functools.cache
def cached_rank():
    return Config.rank


counter = None


def main(comm):
    global counter
    Config.rank = counter = comm.rank
    total = 0
    with ThreadPoolExecutor(1) as pool:
        for _ in comm.steps(5):
            call = pool.submit(lambda: (time.sleep(0.002), counter)[1])
            comm.barrier()
            total += call.result() + cached_rank()
    return comm.gather(total)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
