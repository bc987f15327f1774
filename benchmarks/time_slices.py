"""Run several jobs in alternating time slices, so that a noisy machine slows them all alike.

The speed of a shared machine changes within seconds, which hides a difference of 5 % between two consecutive runs. Here
all jobs exist at once, and all but one are suspended, together with their child processes. Each job has a clock that
advances only during its own slices. The job that is furthest behind runs next, so all make a step at about the same
time.
"""

import math
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil

SLICE_S = 0.1
LONGEST_PAUSE_S = 0.8
"""After this long a job runs even if it is ahead, so that its ranks are not taken for dead."""
RANKS = 2
_RECORD = np.dtype([("paused_s", float), ("step", int), ("may_start", int), ("pids", int, RANKS)])


def _shared_record(directory, mode):
    return np.memmap(Path(directory, "slices"), _RECORD, mode, shape=1).view(np.ndarray)[0]


class RankClock:
    """The side of a rank, which runs in the directory of its `SlicedJob`."""

    def __init__(self):
        self._shared = _shared_record(".", "r+")

    def wait_for_other_jobs(self, rank):
        self._shared["pids"][rank] = os.getpid()
        deadline = time.monotonic() + 600
        while not self._shared["may_start"]:
            if time.monotonic() > deadline:
                sys.exit("the other jobs have not started")
            time.sleep(0.05)

    def report_step(self, step):
        self._shared["step"] = step

    def now(self):
        while True:
            paused_s, now = self._shared["paused_s"], time.monotonic()
            if paused_s == self._shared["paused_s"]:  # otherwise a pause fell between the two readings
                return now - float(paused_s)


class SlicedJob:
    """A command that launches `RANKS` ranks. As a context manager, it ends the job on exit."""

    def __init__(self, command, directory, environ):
        self.shared, self.paused_at = _shared_record(directory, "w+"), math.inf
        self._log, self._processes = Path(directory, "log"), []
        with self._log.open("w") as log:
            self._launcher = subprocess.Popen(command, cwd=directory, env=environ, stdout=log, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.resume()
        self._launcher.terminate()
        self._launcher.wait(120)

    def is_running(self):
        """Exit with the job's output if it has failed."""
        if status := self._launcher.poll():
            sys.exit(self._log.read_text()[-4000:])
        return status is None

    def pause(self):
        self._send(signal.SIGSTOP)
        self.paused_at = time.monotonic()
        with suppress(psutil.NoSuchProcess):  # the search for new children takes time, which no job is charged for
            ranks = [psutil.Process(pid) for pid in self.shared["pids"].tolist()]
            children = [child for rank in ranks for child in rank.children(recursive=True)]
            self._processes = children + ranks
        self._send(signal.SIGSTOP)

    def resume(self):
        self.shared["paused_s"] += max(time.monotonic() - self.paused_at, 0)
        self.paused_at = math.inf
        self._send(signal.SIGCONT)

    def _send(self, number):
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)


def alternate(jobs, last_step, timeout_s):
    """Run jobs in slices until all have begun `last_step`, and then let them finish together."""
    deadline = time.monotonic() + timeout_s

    def wait():
        time.sleep(SLICE_S)
        if time.monotonic() > deadline:
            sys.exit(f"the jobs have not finished within {timeout_s:g} s")

    def priority(job):
        is_overdue = time.monotonic() - job.paused_at > LONGEST_PAUSE_S
        return -1 if is_overdue else job.shared["step"], job.paused_at

    while [job for job in jobs if job.is_running() and not job.shared["pids"].all()]:
        wait()
    for job in jobs:
        job.pause()
        job.shared["may_start"] = True
    while [job for job in jobs if job.is_running() and job.shared["step"] < last_step]:
        job = min(jobs, key=priority)
        job.resume()
        wait()
        job.pause()
    for job in jobs:
        job.resume()
    while [job for job in jobs if job.is_running()]:
        wait()
