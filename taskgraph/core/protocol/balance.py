"""Detect uneven load from the measured times of tasks, and decide whether moving tasks is worth its cost.

All ranks report the times of their tasks at the end of each *window* of epochs. The windows follow a fixed schedule, so
the ranks need no message to agree on them. The root accumulates the reports into *samples*, which are long enough to be
meaningful. It plans a layout from one sample, and accepts the plan only if it would also have helped in the next
sample. Neither noise nor work that shifts from task to task passes that test.
"""

from __future__ import annotations

import math
import struct
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from taskgraph.core.protocol.weights import even_out, heaviest_load, loads
from taskgraph.ids import Epoch, Rank, TaskId

FIRST_WINDOW, LONGEST_WINDOW = 4, 1024
"""The first and the largest length of a window, in epochs. Within a generation, the length doubles with each report."""
SAMPLE_S = 0.2
"""The shortest sample, in seconds."""
GAIN = 0.1
"""The minimum fraction of the time of an epoch that a move has to save."""
WAITS_SAMPLE_S, WAITS_SHARE = 2.0, 0.2
"""The thresholds for advising the user to set a lookahead.

The advice is given if all ranks wait for commits for at least the fraction `WAITS_SHARE` of the time, in two
consecutive samples of `WAITS_SAMPLE_S` seconds.
"""
PAYS = 2.0
"""The time that a move saves over the remaining epochs has to be at least this multiple of the cost of the move."""
_AGREE_S = 0.1
"""Roughly how long the two decisions of a move take, in seconds: one adds backups, and the other moves the tasks."""
_REPEATED_EPOCHS = 4
"""Roughly how many epochs are repeated because of the rollbacks of those two decisions."""
_HEAD = struct.Struct("<?ddq")


def next_window(epochs: int) -> int:
    """Return the length of the next window, given that the previous window had the length `epochs`."""
    return min(2 * epochs, LONGEST_WINDOW)


@dataclass(frozen=True, slots=True)
class Report:
    """What a rank, or a subtree of ranks, has measured in one window.

    Attributes
    ----------
    tasks, seconds
        The tasks of these ranks, and the mean time that each task takes per epoch.
    is_protected
        False if one of the ranks has found unprotected state, which a move would lose.
    setup_s
        The longest time that any of the ranks may need to build, restore and copy its tasks.
    waited_s
        The time spent waiting for commits, by the rank that waited least.
    """

    tasks: Sequence[TaskId]
    seconds: Sequence[float]
    is_protected: bool = True
    setup_s: float = 0.0
    waited_s: float = 0.0

    def encode(self) -> bytes:
        """Encode the message."""
        head = _HEAD.pack(self.is_protected, self.setup_s, self.waited_s, len(self.tasks))
        return head + array("q", self.tasks).tobytes() + array("d", self.seconds).tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Report:
        """Decode the message."""
        is_protected, setup_s, waited_s, count = _HEAD.unpack_from(data)
        middle = _HEAD.size + 8 * count
        return cls(array("q", data[_HEAD.size : middle]), array("d", data[middle:]), is_protected, setup_s, waited_s)


def joined(reports: Iterable[Report]) -> Report:
    """Merge several reports into one that covers all their ranks."""
    tasks, seconds, is_protected, setup_s = array("q"), array("d"), True, 0.0
    waited_s = math.inf
    for report in reports:
        tasks.extend(report.tasks)
        seconds.extend(report.seconds)
        is_protected, setup_s = is_protected and report.is_protected, max(setup_s, report.setup_s)
        waited_s = min(waited_s, report.waited_s)
    return Report(tasks, seconds, is_protected, setup_s, waited_s)


class CommitWaits:
    """Estimates on the root how much time a lookahead would save, from the reports of a generation that begins `now`.

    A rank that always has the most work waits only for the messages of the commit, and a lookahead cannot shorten its
    work. The possible saving is therefore the waiting time of the rank that waits least. That time is caused by network
    latency, and by different ranks being slow in different epochs.
    """

    def __init__(self, now: float) -> None:
        self._began, self._waited_s, self._share = now, 0.0, 0.0

    def add(self, report: Report, now: float) -> float:
        """Add the merged report of all ranks, and return the fraction of the time that they spent waiting for commits.

        The result is the lower of the fractions of the last two samples, or 0 if this report does not complete a
        sample.
        """
        self._waited_s += report.waited_s
        if now - self._began < WAITS_SAMPLE_S:
            return 0.0
        before, self._share = self._share, min(self._waited_s / (now - self._began), 1.0)
        self._began, self._waited_s = now, 0.0
        return min(before, self._share)


@dataclass(frozen=True, slots=True, kw_only=True)
class Imbalance:
    """A new layout that improves on the current one by enough to pay for a move.

    Attributes
    ----------
    primaries, seconds
        For each task, its rank in the new layout, and the time that it takes per epoch.
    busiest, busiest_s, mean_s
        In the current layout: the rank with the most work, the time that its tasks take per epoch, and the mean of that
        time over all ranks.
    epoch_s, saved_s
        The current duration of an epoch, and how much of it the new layout saves.
    epochs_left
        The number of remaining epochs. If the length of the job is unknown, the number of epochs run so far serves as
        an estimate.
    """

    primaries: tuple[Rank, ...]
    seconds: Sequence[float]
    busiest: Rank
    busiest_s: float
    mean_s: float
    epoch_s: float
    saved_s: float
    epochs_left: int


class Judge:
    """Looks for an imbalance in the reports of one generation, on the root.

    Parameters
    ----------
    primaries
        The rank of each task.
    ranks
        The ranks that may run tasks.
    epochs
        The number of epochs of the job, or None.
    boundary, now
        The boundary and the time at which the generation began. Times are in seconds.

    Attributes
    ----------
    sample_s
        The minimum duration of a sample.
    why_no_move
        If the load was uneven in the last two samples but no move is worthwhile, the reason for the user. Otherwise
        empty.
    """

    def __init__(
        self, primaries: Sequence[Rank], ranks: Sequence[Rank], epochs: int | None, boundary: Epoch, now: float
    ) -> None:
        self._primaries, self._ranks, self._epochs = primaries, ranks, epochs
        self.sample_s = SAMPLE_S
        self._sums = [0.0] * len(primaries)
        self._first = self._last = boundary
        self._began = now
        self._plan: tuple[Rank, ...] | None = None
        self._was_uneven = False
        self.why_no_move = ""

    def add(self, report: Report, boundary: Epoch, now: float) -> Imbalance | None:
        """Add the merged report of all ranks for the window that ends at `boundary`.

        Return an `Imbalance` if the report completes a sample, and that sample confirms the plan from the previous one.
        """
        sums, epochs = self._sums, boundary - self._last
        for task, seconds in zip(report.tasks, report.seconds, strict=True):
            sums[task] += seconds * epochs
        self._last = boundary
        if now - self._began < self.sample_s:
            return None
        epochs = boundary - self._first
        means, epoch_s = [total / epochs for total in sums], (now - self._began) / epochs
        self._sums, self._first, self._began = [0.0] * len(sums), boundary, now
        return self._judge(means, epoch_s, report.setup_s)

    def _judge(self, seconds: list[float], epoch_s: float, setup_s: float) -> Imbalance | None:
        work = loads(self._primaries, seconds)
        busiest = max(work, key=work.__getitem__)
        mean_s = sum(work.values()) / len(self._ranks)
        plan, self._plan = self._plan, None
        was_uneven, self._was_uneven = self._was_uneven, work[busiest] - mean_s >= GAIN * epoch_s
        self.why_no_move = ""
        if work[busiest] - max(mean_s, max(seconds)) < GAIN * epoch_s:  # even a perfect layout would gain too little
            if was_uneven and self._was_uneven:
                longest = seconds.index(max(seconds))
                self.why_no_move = f"task {longest} alone takes about as long as the busiest rank. Split that task"
            return None
        self._plan = even_out(self._primaries, seconds, self._ranks)
        if plan is None:
            return None
        saved_s = work[busiest] - heaviest_load(plan, seconds)
        left = self._last if self._epochs is None else self._epochs - self._last
        if saved_s < GAIN * epoch_s:
            self.why_no_move = f"no other placement was found that saves {100 * GAIN:.0f} % of an epoch"
            return None
        if saved_s * left < PAYS * (cost_s := _AGREE_S + setup_s + _REPEATED_EPOCHS * epoch_s):
            self.why_no_move = f"a move would cost about {cost_s:.2f} s, and save only {saved_s * left:.2f} s"
            return None
        return Imbalance(
            primaries=plan,
            seconds=seconds,
            busiest=busiest,
            busiest_s=work[busiest],
            mean_s=mean_s,
            epoch_s=epoch_s,
            saved_s=saved_s,
            epochs_left=left,
        )


def shortest_sample_s(moves: int, judging_s: float) -> float:
    """Return the minimum duration of a sample, in seconds.

    `moves` is the number of moves so far. The duration doubles with each move, so the number of moves grows only
    logarithmically with the run time, whatever the tasks do. `judging_s` is the time that the last call of `Judge.add`
    took, which may be at most 0.5 % of a sample.
    """
    return max(SAMPLE_S * 2.0**moves, 200 * judging_s)
