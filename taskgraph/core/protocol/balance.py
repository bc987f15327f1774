"""Decide from the measured times of tasks whether moving some of them is worth its cost.

All ranks report the times of their tasks at the end of each *window*, which lasts half a second or one epoch. The root
looks for three causes of a move, in this order:

1. A rank has taken over the tasks of a dead one, while other ranks are idle. The cause is known, so one measurement
   suffices.
2. A rank has become slow (`taskgraph.core.protocol.slowness`).
3. The work is uneven. The root accumulates the reports into *samples*, which are long enough to be meaningful. It plans
   a layout from one sample, and accepts the plan only if it would also have helped in the next sample. Neither noise
   nor work that shifts from task to task passes that test.
"""

from __future__ import annotations

import math
import struct
from array import array
from collections.abc import Iterable, Sequence
from enum import Enum, auto

import numpy as np

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.slowness import Seconds, Slowness
from taskgraph.core.protocol.weights import even_out, heaviest_load, loads, onto_idle
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Rank, TaskId

SAMPLE_S = 0.2
"""The shortest sample, in seconds."""
SAMPLE_EPOCHS = 4, 8, 16
"""The fewest epochs in a generation's first samples. The last number applies to all later ones."""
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
    waiting
        The fraction of the time that was spent waiting for commits, by the rank that waited least.
    """

    tasks: Sequence[TaskId]
    seconds: Sequence[float]
    is_protected: bool = True
    setup_s: float = 0.0
    waiting: float = 0.0

    def by_task(self, num_tasks: int) -> Seconds:
        """Return the times of all tasks of the job, of which those that have composed nothing are not listed."""
        seconds = np.zeros(num_tasks)
        seconds[np.asarray(self.tasks, np.int64)] = self.seconds
        return seconds

    def encode(self) -> bytes:
        """Encode the message."""
        head = _HEAD.pack(self.is_protected, self.setup_s, self.waiting, len(self.tasks))
        return head + array("q", self.tasks).tobytes() + array("d", self.seconds).tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Report:
        """Decode the message."""
        is_protected, setup_s, waiting, count = _HEAD.unpack_from(data)
        middle = _HEAD.size + 8 * count
        return cls(array("q", data[_HEAD.size : middle]), array("d", data[middle:]), is_protected, setup_s, waiting)


def joined(reports: Iterable[Report]) -> Report:
    """Merge several reports into one that covers all their ranks."""
    tasks, seconds, is_protected, setup_s = array("q"), array("d"), True, 0.0
    waiting = math.inf
    for report in reports:
        tasks.extend(report.tasks)
        seconds.extend(report.seconds)
        is_protected, setup_s = is_protected and report.is_protected, max(setup_s, report.setup_s)
        waiting = min(waiting, report.waiting)
    return Report(tasks, seconds, is_protected, setup_s, waiting)


class CommitWaits:
    """Estimates on the root how much time a lookahead would save, from the reports of a generation that begins `now`.

    A rank that always has the most work waits only for the messages of the commit, and a lookahead cannot shorten its
    work. The possible saving is therefore the waiting time of the rank that waits least. That time is caused by network
    latency, and by different ranks being slow in different epochs.
    """

    def __init__(self, now: float) -> None:
        self._began = self._last = now
        self._waited_s = self._share = 0.0

    def add(self, report: Report, now: float) -> float:
        """Add the merged report of all ranks, and return the fraction of the time that they spent waiting for commits.

        The result is the lower of the fractions of the last two samples, or 0 if this report does not complete a
        sample.
        """
        self._waited_s, self._last = self._waited_s + report.waiting * (now - self._last), now
        if now - self._began < WAITS_SAMPLE_S:
            return 0.0
        before, self._share = self._share, min(self._waited_s / (now - self._began), 1.0)
        self._began, self._waited_s = now, 0.0
        return min(before, self._share)


class Trigger(Enum):
    """The cause of an `Imbalance`."""

    TAKEOVER = auto()
    SLOW_RANKS = auto()
    UNEVEN_WORK = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Imbalance:
    """A new layout that improves on the current one by enough to pay for a move.

    Attributes
    ----------
    primaries, work
        For each task, its rank in the new layout, and the time that it takes per epoch on a rank that is not slow.
    busiest, busiest_s, mean_s
        In the current layout: the rank with the most work, the time that its tasks take per epoch, and the mean of that
        time over all ranks.
    epoch_s, saved_s
        The current duration of an epoch, and how much of it the new layout saves.
    epochs_left
        The number of remaining epochs. If the length of the job is unknown, the number of epochs run so far serves as
        an estimate.
    """

    trigger: Trigger
    primaries: tuple[Rank, ...]
    work: Sequence[float]
    busiest: Rank
    busiest_s: float
    mean_s: float
    epoch_s: float
    saved_s: float
    epochs_left: int


class _Sample:
    """Consecutive windows, from a boundary and a time on."""

    def __init__(self, num_tasks: int, boundary: Epoch, now: float) -> None:
        self._sums, self._first, self._began = np.zeros(num_tasks), boundary, now
        self.epochs, self.length_s = 0, 0.0

    def add(self, seconds: Seconds, boundary: Epoch, now: float) -> None:
        """Add the window that ends at `boundary`."""
        self._sums += seconds * (boundary - self._first - self.epochs)
        self.epochs, self.length_s = boundary - self._first, now - self._began

    @property
    def seconds(self) -> Seconds:
        """The mean time of each task in an epoch."""
        return self._sums / self.epochs

    @property
    def epoch_s(self) -> float:
        """The mean duration of an epoch."""
        return self.length_s / self.epochs


class Judge:
    """Looks for an imbalance in the reports of one generation, on the root.

    Parameters
    ----------
    ranks
        The ranks among which uneven work may be divided.
    epochs
        The number of epochs of the job, or None.
    moves
        How often uneven work has moved tasks. The samples double with each move, so the number of moves grows only
        logarithmically with the run time, whatever the tasks do.
    now
        The time at which the generation began, in seconds.

    Attributes
    ----------
    rests_until
        No layout is planned before this time. The caller sets it to limit the share of the time that planning takes.
    why_no_move
        If the load is uneven but no move is worthwhile, the reason for the user. Otherwise empty.
    """

    def __init__(
        self, decision: Decision, ranks: Sequence[Rank], epochs: int | None, slowness: Slowness, moves: int, now: float
    ) -> None:
        self._decision, self._primaries, self._ranks = decision, decision.layout.primaries, ranks
        self._epochs, self._slowness, self._patience = epochs, slowness, 2**moves
        self._boundary, self._now = decision.boundary, now
        self._sample, self._samples = _Sample(len(self._primaries), decision.boundary, now), 0
        self._plan: tuple[Rank, ...] | None = None
        self._was_uneven = False
        self._setup_s = 0.0
        self.rests_until = now
        self.why_no_move = ""

    def add(self, seconds: Seconds, setup_s: float, boundary: Epoch, now: float) -> Imbalance | None:
        """Add the window that ends at `boundary`, after the `Slowness` has. Return an imbalance, if there is one."""
        if boundary <= self._boundary:  # with a lookahead, the children may report again before the root has moved on
            return None
        sample, window_s = self._sample, (now - self._now) / (boundary - self._boundary)
        self._boundary, self._now, self._setup_s = boundary, now, setup_s
        sample.add(seconds, boundary, now)
        if now < self.rests_until or self._slowness.awaits_outcome:
            return None
        if self._slowness.suspects and (found := self._judge_suspects(window_s)):
            return found

        epochs = SAMPLE_EPOCHS[min(self._samples, len(SAMPLE_EPOCHS) - 1)]
        is_complete = sample.epochs >= self._patience * epochs and sample.length_s >= self._patience * SAMPLE_S
        is_first = not self._samples and sample.epochs >= 2 and sample.length_s >= SAMPLE_S
        if (is_first or is_complete) and (found := self._judge_takeover(sample)):
            return found
        if not is_complete:
            return None
        self._sample, self._samples = _Sample(len(seconds), boundary, now), self._samples + 1
        return self._judge_uneven(sample)

    def _idle(self) -> list[Rank]:
        """Return the ranks without tasks, except those on a host that seems slow."""
        avoided = self._slowness.whole_hosts(self._slowness.suspects)
        return [rank for rank in self._decision.idle if self._decision.host_of[rank] not in avoided]

    def _judge_takeover(self, sample: _Sample) -> Imbalance | None:
        if not (self._decision.taken_over and (idle := self._idle())):
            return None
        work, known = self._slowness.work(sample.seconds).tolist(), self._slowness.of
        plan = onto_idle(self._primaries, work, self._decision.taken_over, idle, known)
        return self._weighed(Trigger.TAKEOVER, plan, work, sample.epoch_s, heaviest_load(plan, work, known))

    def _judge_suspects(self, epoch_s: float) -> Imbalance | None:
        """Plan a move that gains if the suspects are slow, and that loses nothing if their tasks have grown instead."""
        suspects, known, idle = self._slowness.suspects, self._slowness.of, self._idle()
        work = self._slowness.work(self._slowness.seconds).tolist()
        now = loads(self._primaries, work, known)

        # Either idle ranks replace the suspects, or the tasks are divided as if they had grown.
        busiest_first = sorted(suspects, key=lambda rank: -now[rank])
        heirs = dict(zip(busiest_first, (rank for rank in idle if rank not in known), strict=False))
        replaced = tuple(heirs.get(rank, rank) for rank in self._primaries)
        hoped_s = max(
            load / suspects[rank] / known.get(rank, 1.0) if rank in heirs else load for rank, load in now.items()
        )
        divided = even_out(self._primaries, work, [*now, *(set(idle) & set(self._ranks))], known)
        after_s, plan = min((hoped_s, replaced), (heaviest_load(divided, work, known), divided), key=lambda one: one[0])
        found = self._weighed(Trigger.SLOW_RANKS, plan, work, epoch_s, after_s)
        if max(now, key=now.__getitem__) not in suspects:
            self.why_no_move = ""
        elif found is None and max(now.values()) - after_s < GAIN * epoch_s:
            self.why_no_move = "no other rank has time for them. Start spare ranks on another host, or use more tasks"
        return found

    def _judge_uneven(self, sample: _Sample) -> Imbalance | None:
        work, known, epoch_s = self._slowness.work(sample.seconds).tolist(), self._slowness.of, sample.epoch_s
        busiest_s = heaviest_load(self._primaries, work, known)
        ranks = [rank for rank in self._ranks if self._decision.layout.primaries_of(rank)]
        ranks += sorted(set(self._idle()) & set(self._ranks))
        mean_s = math.fsum(work) / sum(1 / known.get(rank, 1.0) for rank in ranks)
        plan, self._plan = self._plan, None
        was_uneven, self._was_uneven = self._was_uneven, busiest_s - mean_s >= GAIN * epoch_s
        self.why_no_move = ""
        if busiest_s - max(mean_s, max(work)) < GAIN * epoch_s:  # even a perfect layout would gain too little
            # With one task on each rank, the longest one is no reason to split it, unless it exceeds the others.
            is_long = max(work) - math.fsum(work) / len(work) >= GAIN * epoch_s
            if was_uneven and self._was_uneven and is_long and not self._slowness.is_in_doubt:
                longest = work.index(max(work))
                self.why_no_move = f"task {longest} alone takes about as long as the busiest rank. Split that task"
            return None
        self._plan = even_out(self._primaries, work, ranks, known)
        if plan is None:
            return None
        return self._weighed(Trigger.UNEVEN_WORK, plan, work, epoch_s, heaviest_load(plan, work, known))

    def _weighed(
        self, trigger: Trigger, plan: tuple[Rank, ...], work: Sequence[float], epoch_s: float, after_s: float
    ) -> Imbalance | None:
        """Return the imbalance if a plan pays, with which the busiest rank needs `after_s`. Else set `why_no_move`."""
        now = loads(self._primaries, work, self._slowness.of)
        busiest = max(now, key=now.__getitem__)
        saved_s = now[busiest] - after_s
        left = self._boundary if self._epochs is None else self._epochs - self._boundary
        cost_s = _AGREE_S + self._setup_s + _REPEATED_EPOCHS * epoch_s
        if saved_s < GAIN * epoch_s:
            why = f"no other placement was found that saves {100 * GAIN:.0f} % of an epoch"
            self.why_no_move = "" if trigger is Trigger.TAKEOVER else why
            return None
        if saved_s * left < PAYS * cost_s:
            self.why_no_move = f"a move would cost about {cost_s:.2f} s, and save only {saved_s * left:.2f} s"
            return None
        return Imbalance(
            trigger=trigger,
            primaries=plan,
            work=work,
            busiest=busiest,
            busiest_s=now[busiest],
            mean_s=sum(now.values()) / len(self._ranks),
            epoch_s=max(epoch_s, now[busiest]),  # the root may report its last epoch long before that has ended
            saved_s=saved_s,
            epochs_left=left,
        )
