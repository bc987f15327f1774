"""Ensure that only one run at a time uses a checkpoint store.

Each run keeps a *heartbeat* file in the store, and rewrites it periodically for as long as the run is alive.

1. A new run first writes its own heartbeat, and then reads the others. If two runs start at the same time, at least one
   of them therefore sees the other.
2. A run is alive if its heartbeat changes. Timestamps in the file are never compared. A run is dead if its heartbeat
   has not changed for a few seconds, or for twice the longest gap that it has ever had, whichever is longer.
3. If the other run is on the same machine, its processes are checked directly, which needs no waiting.
4. If two runs are both about to start, the one with the lower id wins.
5. A job that is relaunched, or requeued by Slurm, counts as the same run.
6. A run that was cut short leaves its heartbeat behind, and its hosts may still rescue their snapshots into a
   checkpoint. A new run waits as long as that rescue shows progress. It then removes the old heartbeat, which forbids
   any further rescue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.data_classes import dataclass

BEAT_S = 1.0
"""The time between two changes of a heartbeat, in seconds."""
SILENT_S = 5.0
"""A run counts as dead only after its heartbeat has not changed for at least this long, in seconds."""
MOST_SILENT_S = 60.0
"""The upper limit for that timeout, in seconds.

The timeout grows for a run that has had long gaps, because code that holds the GIL delays the heartbeat.
"""
LEAVE_S = 15.0
"""How long the ranks of a run may take to end after their launcher has ended, in seconds."""
RESCUE_S = 2.0
"""Extra seconds to wait for a rescue, since a dead run's hosts may notice its death later than the new run does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """The record that a run keeps in the store.

    Attributes
    ----------
    run
        The id of the run.
    host, user, since
        The host, the user and the start time by the clock of the host. Only displayed.
    machine
        Identifies the boot and the PID namespace in which the process ids below are valid.
    rank, launcher
        The pid and start time of the process that writes the heartbeat, and of its launcher. Under a supervisor, which
        outlives each launcher, `launcher` is the supervisor. It is None if there is no launcher.
    is_relaunched
        Whether there is a supervisor.
    queued, restart
        The job's id in the batch system, and how often that system has restarted it. `queued` is empty outside a batch
        system.
    has_begun
        Whether the run has passed this check, and started.
    beat
        A counter that is incremented each time the heartbeat is rewritten.
    pause_s
        The longest time between two changes so far, in seconds.
    keeper
        The process on `machine` that rescues the snapshots if the run is cut short, or None if there is none.
    has_other_rescuers
        Whether processes that a new run cannot check may also rescue snapshots: keepers on other machines, or sweepers.
    """

    run: str
    host: str
    user: str
    since: str
    machine: str
    rank: tuple[int, int]
    launcher: tuple[int, int] | None = None
    is_relaunched: bool = False
    queued: str = ""
    restart: int = 0
    has_begun: bool = False
    beat: int = 0
    pause_s: float = 0.0
    keeper: tuple[int, int] | None = None
    has_other_rescuers: bool = False

    def encode(self) -> bytes:
        """Return the content of the file."""
        return typed_json.dumps(self)

    @classmethod
    def decode(cls, data: bytes) -> Heartbeat | None:
        """Read the content of the file. Return None if it is invalid or only partly written."""
        try:
            return typed_json.loads(cls, data)
        except ValueError:
            return None

    def describe(self) -> str:
        """Describe the run for a person."""
        return f"on host {self.host} since {self.since} (pid {self.rank[0]}, user {self.user})"


class ProcessSigns(Enum):
    """What the state of a run's processes on this machine reveals about whether the run is alive."""

    LIVES = auto()
    ENDS = auto()
    """The launcher has ended, and the ranks are about to end."""
    GONE = auto()
    UNKNOWN = auto()
    """The processes are on another machine, or one of them is gone and others may continue."""


def process_signs(heartbeat: Heartbeat, is_alive: Callable[[tuple[int, int]], bool]) -> ProcessSigns:
    """Judge a run on this machine by its processes."""
    rank = is_alive(heartbeat.rank)
    if heartbeat.launcher is None:
        return ProcessSigns.LIVES if rank else ProcessSigns.GONE
    if not is_alive(heartbeat.launcher):
        return ProcessSigns.ENDS if rank else ProcessSigns.GONE
    return ProcessSigns.LIVES if rank or heartbeat.is_relaunched else ProcessSigns.UNKNOWN


def silence_limit_s(heartbeat: Heartbeat) -> float:
    """Return after how many seconds without a change of its heartbeat a run counts as dead."""
    return min(max(SILENT_S, 2 * heartbeat.pause_s), MOST_SILENT_S)


class RescueWait:
    """Decides how long a new run waits for the rescue of a dead one."""

    def __init__(self, now: float) -> None:
        self._pulse = b""
        self._changed_at = now

    def goes_on(self, heartbeat: Heartbeat, pulse: bytes, has_keeper: bool, now: float) -> bool:
        """Return whether the rescue of the dead run may still produce a checkpoint.

        `pulse` is what the rescuing hosts keep changing in the store. `has_keeper` is whether the dead run's keeper on
        this machine is still alive.
        """
        if pulse and pulse != self._pulse:
            self._pulse, self._changed_at = pulse, now
        if not (pulse or has_keeper or heartbeat.has_other_rescuers):
            return False
        return now - self._changed_at <= silence_limit_s(heartbeat) + RESCUE_S


def is_same_run(own: Heartbeat, other: Heartbeat) -> bool:
    """Return whether `other` comes from an earlier attempt of this run, or from this batch job before a requeue."""
    queued_again = bool(own.queued) and own.queued == other.queued and own.restart > other.restart
    return queued_again or are_of_one_run(own.run, other.run)


@dataclass(frozen=True, slots=True)
class OtherRuns:
    """The result of reading all heartbeats.

    The run may start if `lives` is None and `waits` is empty. It has to end if `lives` is set.

    Attributes
    ----------
    lives
        A live run that prevents this one from starting.
    waits
        Runs that may still be alive. The caller has to wait, and read the heartbeats again.
    gone
        Runs whose heartbeats can be removed.
    """

    lives: Heartbeat | None
    waits: tuple[Heartbeat, ...]
    gone: tuple[str, ...]


class SingleRunCheck:
    """Decides whether one run may start, from repeated reads of all heartbeats."""

    def __init__(self, own: Heartbeat) -> None:
        self._own = own
        self._seen: dict[str, tuple[int, float]] = {}
        self._changed: set[str] = set()
        self._ends_since: dict[str, float] = {}

    def check(self, others: Mapping[str, tuple[Heartbeat, ProcessSigns]], now: float) -> OtherRuns:
        """Judge the other runs by their heartbeats.

        Parameters
        ----------
        others
            The heartbeat and the state of the processes of each other run, by the id of the run.
        now
            The time of a monotonic clock, in seconds.
        """
        waits, gone = [], []
        for run, (heartbeat, processes) in others.items():
            is_gone = is_same_run(self._own, heartbeat) or processes is ProcessSigns.GONE
            if is_gone or self._is_silent(heartbeat, processes, now):
                gone.append(run)
            elif self._lives(heartbeat, processes, now) and (heartbeat.has_begun or run < self._own.run):
                return OtherRuns(heartbeat, (), ())
            else:
                waits.append(heartbeat)
        return OtherRuns(None, tuple(waits), tuple(gone))

    def _lives(self, heartbeat: Heartbeat, processes: ProcessSigns, now: float) -> bool:
        # A run that is shutting down still renews its heartbeat. It counts as alive only if it takes too long to exit.
        if processes is ProcessSigns.ENDS:
            return now - self._ends_since.setdefault(heartbeat.run, now) > LEAVE_S
        return processes is ProcessSigns.LIVES or heartbeat.run in self._changed

    def _is_silent(self, heartbeat: Heartbeat, processes: ProcessSigns, now: float) -> bool:
        """Return True if a heartbeat has not changed for too long."""
        beat, _ = self._seen.setdefault(heartbeat.run, (heartbeat.beat, now))
        if beat != heartbeat.beat:
            self._seen[heartbeat.run] = heartbeat.beat, now
            self._changed.add(heartbeat.run)
        return processes is not ProcessSigns.LIVES and now - self._seen[heartbeat.run][1] > silence_limit_s(heartbeat)
