"""What the programs share. They compute only with numbers that every machine rounds alike."""

import os

import numpy as np

HERE = "/proc/self/cwd"
"""Checkpoints contain absolute paths. This one is right wherever a program runs."""


def reached(task, step):
    """Say that a step runs, and stop the job there if the environment asks for it."""
    if task == 0:
        os.write(1, f"step {step}\n".encode())
        if os.environ.get("STOP_AT") == str(step):
            os.kill(os.getpid(), 10)  # SIGUSR1


def bits(array):
    array = np.asarray(array)
    return f"{array.dtype} {array.shape} {array.tobytes().hex()}"


def report(result):
    if result is not None:
        os.write(1, f"result {result!r}\n".encode())
