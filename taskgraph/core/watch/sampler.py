"""Look at what this rank does, four times a second, and tell the host about once a second.

A thread needs the GIL to look, and mostly gets it when the program enters a call that waits. So samples alone would
show a program in pure Python as waiting all the time. The kernel tells whether this thread had to sleep a second time,
for the GIL: then the program was computing when the sample was due, whatever it does now.
"""

from __future__ import annotations

import logging
import math
import os
import resource
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record import bounds
from taskgraph.core.record.activity import Watched
from taskgraph.core.record.model import RECENT_S, Activity, Channel, Event, RankRecord, TaskTime, Times, Variable
from taskgraph.core.record.status import Status
from taskgraph.core.watch.frames import line_of, other_frames
from taskgraph.core.watch.graphs import channels_of, protected_by
from taskgraph.ids import Generation, Host, Rank

log = logging.getLogger(__name__)

SAMPLE_S = 0.25
FIRST_SAMPLE_S, FIRST_SAMPLES = 0.02, 400
"""The first samples come faster, so that a job of a few seconds has enough of them."""
TELL_S = 1.0
WORK_PER_COST = 1000
"""The shortest time between two looks at the variables, as a multiple of the cost of one."""
MOST_TASKS = 4096
"""The most tasks of a rank whose variables are added up."""
_TIMED_S, _TIMED_SAMPLES = 0.25, 4
"""A boundary that is timed only by samples counts if it lasts at least `_TIMED_S` and `_TIMED_SAMPLES` samples."""
_LATE_S = 0.05
_GOLDEN = round(2**32 * (math.sqrt(5) - 1) / 2)
_SECOND: dict[Activity, Times] = {
    "computing": Times(computing_s=1),
    "waiting": Times(waiting_s=1),
    "saving": Times(saving_s=1),
    "recovering": Times(lost_s=1),
}


class Sampler:
    """Samples the thread that makes it.

    Parameters
    ----------
    position
        Returns how far the job is.
    tell
        Passes the status of this rank on.

    Attributes
    ----------
    generation
        The generation that this rank has adopted.
    """

    def __init__(
        self, rank: Rank, host: Host, position: Callable[[], JobPosition], tell: Callable[[Status], None]
    ) -> None:
        self._rank, self._host, self._position, self._tell = rank, host, position, tell
        self._main = threading.get_ident()
        self.generation: Generation = 0
        self._checkpoint_failure: Event | None = None
        self._variables: tuple[Variable, ...] = ()
        self._channels: tuple[Channel, ...] = ()
        self._task_times: tuple[TaskTime, ...] = ()
        self._surveyed: Generation = 0
        self._survey_at = 0.0
        self._seconds = dict.fromkeys(_SECOND, 0.0)
        self._samples = self._untold_samples = 0
        self._sampled = self._recent = Times()
        self._doing: tuple[Activity, str, str] = "computing", "", ""
        self._boundaries, self._saving_s = 0, 0.0
        self._costliest: Event | None = None
        self._longest: Event | None = None
        self._checkpoints: deque[Event] = deque(maxlen=16)
        self._telling = threading.Lock()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="taskgraph-sampler", daemon=True)
        self._has_begun = False

    def start(self, worker: Worker, program: Watched | None) -> None:
        """Begin to sample. `program` is None for a graph program."""
        self._worker, self._program = worker, program
        self._has_begun = True
        self._thread.start()

    def close(self) -> None:
        """Tell the last status, and end the thread, which would keep the tasks alive. Idempotent."""
        self.tell()
        self._over.set()
        if self._thread.is_alive():
            self._thread.join(1.0)

    def note_checkpoint(self, event: Event, *, has_failed: bool = False) -> None:
        """Tell that this rank has completed a checkpoint, or has given one up; from any thread."""
        self._checkpoint_failure = event if has_failed else None
        self._checkpoints.extend([] if has_failed else [event])
        self.tell()

    def take_boundary(self) -> Event | None:
        """Return the costliest boundary since the last call, if there was any."""
        costliest, self._costliest = self._costliest, None
        return costliest

    def _run(self) -> None:
        began = due = tell_at = time.monotonic()
        activity: Activity = "computing"
        try:
            while True:
                wait_s = max(next_sample_s(time.time(), self._every_s), 0.001)
                before, due, sleeps = due, time.monotonic() + wait_s, _sleeps()
                self._over.wait(wait_s)
                was_held, now = _sleeps() - sleeps > 1, time.monotonic()
                if self._over.is_set():
                    return
                with _racing():
                    activity = self._look(was_held=was_held, in_detail=now >= tell_at)
                if now - due > _LATE_S:  # the samples that were due meanwhile would have been the same
                    due = now
                if self._worker.primaries:  # a spare waits, but for nobody who is slow
                    self._seconds[activity] += due - before
                    self._untold_samples += 1
                self._samples += 1
                self._time_boundary(activity, due - before)
                if now >= tell_at:
                    self.tell()
                    every_s = min(max(now - began, TELL_S / 4), TELL_S)
                    tell_at = time.monotonic() + every_s - time.time() % every_s
        except Exception:
            log.exception("internal error while sampling rank %d; the job continues", self._rank)

    @property
    def _every_s(self) -> float:
        return FIRST_SAMPLE_S if self._samples < FIRST_SAMPLES else SAMPLE_S

    def _look(self, *, was_held: bool, in_detail: bool) -> Activity:
        frames = other_frames()
        if (main := frames.get(self._main)) is None:  # the interpreter ends
            return "computing"
        first = self._worker.primaries[:1]
        doing = self._program.doing(main, frames, first[0].id) if self._program and first else None
        activity, waits_for, frame = doing or self._worker.doing(main, was_held=was_held, in_detail=in_detail)
        if was_held and activity == "waiting":
            activity, waits_for = "computing", ""
        if in_detail:
            self._doing = activity, waits_for, line_of(frame)
        return activity

    def _time_boundary(self, activity: Activity, seconds: float) -> None:
        """Note the cost of a boundary that has just ended. A loop knows it; for a graph the samples tell."""
        if self._program is not None:
            last = self._program.last_boundary
            cost_s, self._boundaries = last[1] if last[0] != self._boundaries else 0.0, last[0]
        elif activity == "saving":
            cost_s, self._saving_s = 0.0, self._saving_s + seconds
        else:
            is_timed = self._saving_s >= max(_TIMED_S, _TIMED_SAMPLES * self._every_s)
            cost_s, self._saving_s = self._saving_s if is_timed else 0.0, 0.0
        if cost_s > (0.0 if (costliest := self._costliest) is None else costliest.cost_s):
            position = self._position()
            event = Event(kind="boundary", at=time.time(), step=position.done, cost_s=cost_s, where=position.where)
            self._costliest = event
            if self._longest is None or cost_s > self._longest.cost_s:
                self._longest = event
                self._survey_at = 0.0  # the warning names the largest variables, whose sizes this snapshot has found

    def tell(self) -> None:
        """Pass the status on now; from any thread."""
        with self._telling, _racing():
            if self._has_begun and not self._over.is_set():
                self._add_up()
                self._survey()
                self._tell(self._status())

    def _survey(self) -> None:
        """Look at the variables, the channels and the times of the tasks, if that is due."""
        if time.monotonic() >= self._survey_at or self._surveyed != self.generation:
            self._surveyed = self.generation
            cpu_s, replicas, program = time.thread_time(), self._worker.primaries[:MOST_TASKS], self._program
            if program is None:
                self._variables = bounds.largest(protected_by(replicas))
                self._channels = bounds.first_channels([*self._channels, *channels_of(replicas)])
                slowest = Counter(self._worker.task_seconds()).most_common(bounds.TIMED_TASKS)
                self._task_times = tuple(TaskTime(task, self._rank, seconds) for task, seconds in slowest)
            else:
                self._variables = bounds.largest(one for replica in replicas for one in program.variables(replica.id))
            self._survey_at = time.monotonic() + WORK_PER_COST * (time.thread_time() - cpu_s)

    def _add_up(self) -> None:
        samples, self._untold_samples = self._untold_samples, 0
        seconds, self._seconds = self._seconds, dict.fromkeys(_SECOND, 0.0)
        more = sum((_SECOND[activity] * one for activity, one in seconds.items()), Times(samples=samples))
        self._sampled += more
        self._recent = self._recent * math.exp(-2 * more.total_s / RECENT_S) + more

    def _status(self) -> Status:
        activity, waits_for, line = self._doing
        own = RankRecord(
            rank=self._rank,
            host=self._host,
            memory_bytes=_memory_bytes(),
            seen_at=time.time(),
            activity=activity,
            waits_for=waits_for[: bounds.TEXT],
            line=line[: bounds.TEXT],
            sampled=self._sampled,
            recent=self._recent,
        )
        return Status(
            generation=self.generation,
            ranks=(own,),
            variables=self._variables,
            channels=self._channels,
            task_times=self._task_times,
            curves=self._worker.log.curves(),
            checkpoints=tuple(self._checkpoints),
            checkpoint_failure=self._checkpoint_failure,
            boundary=self._longest,
            gaps=tuple(text[:1000] for text in self._why_unprotected()),
            doubts=self._worker.doubts,
        )

    def _why_unprotected(self) -> Sequence[str]:
        """Return why the job is not protected. All ranks of a loop know the same, and those of a graph their own."""
        if self._program is None:
            return self._worker.why_unprotected
        return getattr(self._program, "gaps", list)() if self._rank == 0 else ()


def next_sample_s(now: float, every_s: float) -> float:
    """Return the seconds from a time of day until the sample in the next period.

    The moment is the same on all ranks, so that they hold up the same step. Its place in the period varies, or samples
    could always hit the same part of a step.
    """
    period = int(now / every_s) + 1
    return (period + period**2 * _GOLDEN % 2**32 / 2**32) * every_s - now


@contextmanager
def _racing() -> Iterator[None]:
    """Leave a look out if it fails. The program changes all that it reads meanwhile, and must never end for that."""
    try:
        yield
    except Exception:
        log.debug("sampling this rank failed", exc_info=True)


def _memory_bytes() -> int:
    descriptor = os.open("/proc/self/statm", os.O_RDONLY)  # few calls: after each one this thread waits for the GIL
    try:
        return int(os.read(descriptor, 256).split()[1]) * resource.getpagesize()
    finally:
        os.close(descriptor)


def _sleeps() -> int:
    """Return how often this thread has given its core up to wait."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
