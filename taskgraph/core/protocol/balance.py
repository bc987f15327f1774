"""When tasks are timed, and whether it pays to move them.

All ranks report the times of their tasks after the same epochs, which they know without a message. The root adds the
reports up to *samples* that are long enough to mean something. It plans a layout from one sample, and tries it on the
next: noise, and work that wanders from task to task, do not pass that test.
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
"""The epochs from one report to the next. They double with each report of a generation."""
SAMPLE_S = 0.2
"""The shortest sample, in seconds."""
GAIN = 0.1
"""A move has to save this share of an epoch."""
WAITS_SAMPLE_S, WAITS_SHARE = 2.0, 0.2
"""A job is told of the lookahead if all ranks wait for this share of two samples of so many seconds."""
PAYS = 2.0
"""The epochs that are left have to save so many times what a move costs."""
_AGREE_S = 0.1
"""About how long the two decisions of a move take, in seconds."""
_REPEATED = 4
"""About so many epochs run again in these two."""
_HEAD = struct.Struct("<?ddq")


def next_window(epochs: int) -> int:
    """Return the length of the window that follows one of so many epochs."""
    return min(2 * epochs, LONGEST_WINDOW)


@dataclass(frozen=True, slots=True)
class Report:
    """What some ranks have measured in one window.

    Attributes
    ----------
    tasks, seconds
        Their tasks, and the mean time of each in an epoch.
    is_protected
        False if one of them has found state that a move would lose.
    setup_s
        The longest time that one of them may need to build, restore and copy its tasks.
    waited_s
        The least time that one of them has waited for commits.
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
    """Return one report for the ranks of several."""
    tasks, seconds, is_protected, setup_s = array("q"), array("d"), True, 0.0
    waited_s = math.inf
    for report in reports:
        tasks.extend(report.tasks)
        seconds.extend(report.seconds)
        is_protected, setup_s = is_protected and report.is_protected, max(setup_s, report.setup_s)
        waited_s = min(waited_s, report.waited_s)
    return Report(tasks, seconds, is_protected, setup_s, waited_s)


class CommitWaits:
    """Finds out on the root whether a lookahead would pay, from the reports of a generation that begins `now`.

    A rank that always has the most work waits only for the messages of the commit, and a lookahead cannot help it. So
    what it can save is what even the rank that waits least waits: for latency, and for ranks that are late in turns.
    """

    def __init__(self, now: float) -> None:
        self._began, self._waited_s, self._share = now, 0.0, 0.0

    def add(self, report: Report, now: float) -> float:
        """Take in the report of all ranks. Return the share of the time that they have waited in both last samples."""
        self._waited_s += report.waited_s
        if now - self._began < WAITS_SAMPLE_S:
            return 0.0
        before, self._share = self._share, min(self._waited_s / (now - self._began), 1.0)
        self._began, self._waited_s = now, 0.0
        return min(before, self._share)


@dataclass(frozen=True, slots=True, kw_only=True)
class Imbalance:
    """A layout that is better than the current one, by enough to pay for a move.

    Attributes
    ----------
    primaries, seconds
        By task: its rank in that layout, and its time in an epoch.
    busiest, busiest_s, mean_s
        The rank with the most work now, the time of its tasks in an epoch, and the mean of all ranks.
    epoch_s, saved_s
        The time of an epoch now, and how much of it the layout saves.
    epochs_left
        How many epochs would gain; if that is not known, as many as have run.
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
        Where and when the generation began. Times are in seconds.

    Attributes
    ----------
    sample_s
        The shortest sample.
    why_no_move
        If the last two samples were uneven and no move pays: the reason. Else empty.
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
        """Take in the report of all ranks on the epochs up to a boundary. Return what two samples agree on, if any."""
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
        if work[busiest] - max(mean_s, max(seconds)) < GAIN * epoch_s:  # no layout is good enough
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
        if saved_s * left < PAYS * (cost_s := _AGREE_S + setup_s + _REPEATED * epoch_s):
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
    """Return how long a sample has to be, after so many moves and a judgement that took so long.

    It doubles with each move. So the number of moves grows with the logarithm of the time, whatever the tasks do.
    """
    return max(SAMPLE_S * 2.0**moves, 200 * judging_s)
