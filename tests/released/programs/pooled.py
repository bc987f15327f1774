"""A pool whose recorded results are instances of a class of the script."""

import os
import signal

import taskgraph as tg
from sample import report


class Square:
    def __init__(self, step):
        os.write(1, f"step {step}\n".encode())
        self.value = step * step


def main(pool):
    squares = []
    for step in range(10):
        if os.environ.get("STOP_AT") == str(step):
            os.kill(os.getpid(), signal.SIGUSR1)
        squares.append(pool.submit(Square, step).result())
    return [square.value for square in squares if isinstance(square, Square)]


report(tg.pool(main, name="pooled"))
