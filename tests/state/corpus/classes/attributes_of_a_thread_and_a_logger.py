import logging
import threading

import numpy as np

import taskgraph as tg

TASKS = 2
EXPECTED = (6, 3, [(0, 0), (0, 1), (0, 2)])


class LoadingThread(threading.Thread):
    def run(self):
        self.data = np.zeros(1)


def main(comm):
    log, loader = logging.getLogger("with attributes"), LoadingThread()
    loader.start()
    loader.join()
    log.count, log.history = 0, []
    for step in comm.steps(3):
        loader.data += comm.allreduce(1)
        log.count += 1
        log.history.append((comm.rank, step))
    return int(loader.data[0]), log.count, log.history


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
