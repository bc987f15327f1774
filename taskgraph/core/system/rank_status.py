"""The status of each rank of a host in shared memory, with the abort word that stops a rank whatever it is doing.

The file lies in the host's directory. Each rank and the keeper map it. It has a line of 256 bytes for each rank, so no
two ranks share a cache line. A line consists of 8-byte integers::

    0        abort word: 0 = continue; g > 0 = all generations below g have ended; OVER = the job has ended
    1        progress: the epoch that the rank is in
    2        working: the task whose code the rank runs, plus 1; 0 = no task
    3        the time when the rank entered that epoch, in ns since 1970; 0 = it has not entered one
    4 .. 7   reserved
    8 .. 15  the lifeline (`taskgraph._native.process.lifelines`)
    16 .. 22 the `Counters` of a program with `taskgraph.steps`

The rank itself writes 1 to 3, in compiled code (`taskgraph._native.channels.channel.EpochRunner.mark_in`).

The rank polls the abort word while it waits in C without the GIL. The supported processors read and write aligned
8-byte integers atomically.
"""

from __future__ import annotations

import contextlib
import mmap
import time
from pathlib import Path

from taskgraph._native.process import lifelines
from taskgraph.core.protocol.departures import Counters
from taskgraph.core.system.files import create_shared, open_shared
from taskgraph.ids import Epoch, TaskId

OVER = -1
"""The abort word of a job that has ended. It is final."""

LINE = 256
_PROGRESS, _WORKING, _ENTERED, _LIFELINE, _COUNTERS = 1, 2, 3, 8, 16
_WORDS = LINE // 8


class RankStatusTable:
    """The status of all ranks of one host, by local index. One file, mapped by all of them."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._words = memoryview(memory).cast("q")

    @classmethod
    def create(cls, path: Path, ranks: int) -> RankStatusTable:
        """Make the file for `ranks` ranks, filled with zeros. Raises OSError like `files.create_shared`."""
        return cls(create_shared(path, ranks * LINE))

    @classmethod
    def open(cls, path: Path) -> RankStatusTable:
        """Map a file that `create` made. Raises ValueError if it is not such a file."""
        return cls(open_shared(path, LINE))

    def __len__(self) -> int:
        return len(self._words) // _WORDS

    def set_abort(self, index: int, value: int) -> None:
        """Set one rank's abort word. It only increases, from generation to generation and finally to `OVER`.

        If two processes write at the same moment, the lower value may remain. So a process that knows that the job has
        ended sets `OVER` repeatedly.
        """
        now = self._words[index * _WORDS]
        if now != OVER and (value == OVER or value > now):
            self._words[index * _WORDS] = value

    def abort_all(self, value: int) -> None:
        """Set the abort word of every rank of the host."""
        for index in range(len(self)):
            self.set_abort(index, value)

    def abort_word(self, index: int) -> int:
        """Return one rank's abort word."""
        return self._words[index * _WORDS]

    def progress(self, index: int) -> int:
        """Return the epoch that a rank is in."""
        return self._words[index * _WORDS + _PROGRESS]

    def reached(self, index: int) -> tuple[Epoch, float] | None:
        """Return the epoch that a rank is in and the time when it entered it (s since 1970). None before its first."""
        entered_ns = self._words[index * _WORDS + _ENTERED]
        return (self.progress(index), entered_ns / 1e9) if entered_ns else None

    def enter(self, index: int, epoch: Epoch) -> None:
        """Record that a rank has reached an epoch which it will not run."""
        self._words[index * _WORDS + _PROGRESS] = epoch
        self._words[index * _WORDS + _ENTERED] = time.time_ns()

    def newest_epoch(self) -> Epoch:
        """Return the newest epoch that any rank of the host has entered, or -1."""
        entered = [self.reached(index) for index in range(len(self))]
        return max((found[0] for found in entered if found is not None), default=-1)

    def working(self, index: int) -> tuple[TaskId, Epoch] | None:
        """Return the task whose code a rank runs, or ran when it died, and its epoch. None if it runs no task."""
        task = self._words[index * _WORDS + _WORKING] - 1
        return None if task < 0 else (task, self.progress(index))

    def clear_working(self, index: int) -> None:
        """Record that a rank runs no task."""
        self._words[index * _WORDS + _WORKING] = 0

    def buffer(self, index: int) -> memoryview:
        """Return the line of one rank: `LINE` writable bytes, aligned to 64. The buffer keeps the file mapped."""
        return memoryview(self._memory)[index * LINE : (index + 1) * LINE]

    def progress_fields(self, index: int) -> memoryview:
        """Return the fields in which one rank records its progress: 1 to 7, as signed integers."""
        return self.buffer(index).cast("q")[_PROGRESS:_LIFELINE]

    def counters(self, index: int) -> memoryview:
        """Return the `Counters` of one rank, as signed integers that it writes."""
        return self.buffer(index).cast("q")[_COUNTERS : _COUNTERS + len(Counters._fields)]

    def close(self) -> None:
        """Unmap the file. Memory that `buffer` has returned stays mapped until its last reference is gone."""
        self._words.release()
        with contextlib.suppress(BufferError):
            self._memory.close()


def hold_lifeline(path: Path, index: int) -> None:
    """Hold the lifeline of a rank until the calling thread ends, or starts its next job."""
    lifelines.hold(open_shared(path, LINE), index * LINE + 8 * _LIFELINE)


def write_on_death(path: Path, index: int, descriptor: int) -> bool:
    """Write a byte to a file descriptor when a rank dies. Return False if the rank does not hold its lifeline."""
    return lifelines.write_on_death(open_shared(path, LINE), index * LINE + 8 * _LIFELINE, descriptor)
