"""What it costs a graph that its epochs append rows to files, beyond the appends themselves.

    taskgraph run -n 2 benchmarks/appends.py

Each of two tasks computes for 10 ms in each epoch, and then appends a row to its file. The baseline appends to a
file in a cache, which is not rolled back. The jobs take turns, and the median counts.
"""

import os
import shutil
import statistics
import time

import taskgraph as tg

EPOCHS, EPOCH_S, ROUNDS = 100, 0.01, 5
FOLDER = "appended-rows"


def append(path: str, row: str) -> None:
    """Open a file for one row."""
    with open(path, "a") as file:
        file.write(row)


class Probe(tg.Task):
    """Writes its rows in one of the ways."""

    def __init__(self, way: str, folder: str) -> None:
        self.way, self.folder = way, folder

    def init(self, framework: tg.Framework) -> None:
        """Open the file that stays open."""
        self.path, self.total, self.began = f"{self.folder}/{self.way}{framework.task_id}", 0, 0.0
        self.file = open(self.path, "a") if self.way == "kept open" else None  # noqa: SIM115

    def set_epoch(self, ctx: tg.Context, epoch: int) -> None:
        """Compute, and write."""
        ctx.compose(self.step)

    def step(self, ins: object, outs: object) -> None:
        """Do so."""
        now, self.total, row = time.perf_counter(), self.total + 1, f"{self.total},0.123456789\n"
        self.began = now if self.ctx.epoch == 10 else self.began
        while time.perf_counter() < now + EPOCH_S:
            pass
        if self.way == "on_commit":
            self.ctx.on_commit(append, self.path, row)
        elif self.file is not None:
            print(row, end="", file=self.file, flush=True)
        else:
            append(self.path, row)
        self.seconds = time.perf_counter() - self.began

    def exit(self) -> float:
        """Return the time of all but the first epochs."""
        if self.file is not None:
            self.file.close()
        return self.seconds


def seconds(way: str, folder: str) -> tuple[float, bool]:
    """Return the time of a job, and whether this is its main rank."""
    job = tg.Job("appends", num_tasks=2, epochs=EPOCHS, checkpoint=False, progress="off")
    job.set_task_builder(lambda task_id: Probe(way, folder))
    assert job.start() == 0
    return max(job.results), job.is_main


def main() -> None:
    """Print the time of each way over that of its baseline."""
    os.makedirs(cache := f"{FOLDER}/.cache", exist_ok=True)
    for way in "opened each time", "kept open", "on_commit":
        rounds = [(seconds(way, FOLDER), seconds(way, cache)) for _ in range(ROUNDS)]
        if is_main := rounds[0][0][1]:
            print(f"{way:18}{statistics.median(ours[0] / plain[0] for ours, plain in rounds):.3f}")
    if is_main:
        shutil.rmtree(FOLDER)


if __name__ == "__main__":
    main()
