"""Whether a run may start while other runs use the same checkpoint store: only one run at a time may.

Each run has a file in the store, its heartbeat, which it renews while it lives.

1. A new run first writes its own heartbeat, then reads the others. So of two runs that start at the same time, at least
   one sees the other.
2. A run whose heartbeat changes is alive. The time in it does not count. A run is dead if its heartbeat has not changed
   for some seconds, or for twice the longest pause that the run ever had.
3. On the same machine the processes of the run are checked, which takes no time.
4. If two runs are both about to start, the one with the lower identity starts.
5. A job that is launched again, or queued again by Slurm, is the same run.
6. A run that was cut short leaves its heartbeat, and its hosts may rescue their snapshots. A new run waits for that as
   long as it sees them work, and then removes the heartbeat, which forbids any further rescue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import are_of_one_run

BEAT_S = 1.0
"""The time between two changes of a heartbeat, in seconds."""
SILENT_S = 5.0
"""A run counts as dead only after its heartbeat has not changed for at least this long, in seconds."""
MOST_SILENT_S = 60.0
"""The upper limit of that time, in seconds. Code that holds Python's GIL keeps its run from renewing the heartbeat."""
LEAVE_S = 15.0
"""How long the ranks of a run may take to end after their launcher has ended, in seconds."""
RESCUE_S = 2.0
"""How much later than a new run the hosts of a dead one may notice its death, in seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """The record that a run keeps in the store.

    Attributes
    ----------
    run
        The identity of the run.
    host, user, since
        The host, the user and the start time by the clock of the host. Only displayed.
    machine
        The boot and process namespace in which `rank` and `launcher` are valid.
    rank, launcher
        Pid and start time of the process that writes the heartbeat, and of its launcher. If a supervisor launches the
        job again when the launcher ends, `launcher` is the supervisor. None: there is no launcher.
    is_relaunched
        Whether there is a supervisor.
    queued, restart
        The job id in a batch system, and how often that system has restarted it. Empty: there is none.
    has_begun
        Whether the run has been admitted.
    beat
        The number of changes of the heartbeat.
    pause_s
        The longest time between two changes so far, in seconds.
    keeper
        The process on `machine` that rescues its snapshots if the run is cut short. None: there is none.
    has_other_rescuers
        Whether other processes may do so, which a new run cannot see: keepers of other machines, or sweepers.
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
    """What the processes of a run on this machine show about it."""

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
        self._notes: object = None
        self._changed_at = now

    def goes_on(self, heartbeat: Heartbeat, notes: Mapping[str, object], has_keeper: bool, now: float) -> bool:
        """Return whether a checkpoint may still come, given the notes of the rescue and whether the keeper lives."""
        if notes and notes != self._notes:
            self._notes, self._changed_at = notes, now
        if not (notes or has_keeper or heartbeat.has_other_rescuers):
            return False
        return now - self._changed_at <= silence_limit_s(heartbeat) + RESCUE_S


def is_same_run(own: Heartbeat, other: Heartbeat) -> bool:
    """Return whether another heartbeat is of an earlier attempt of this run, or of this batch job before a requeue."""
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
        Runs that may be alive. Read the heartbeats again later.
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
            All heartbeats except the own one.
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
        if processes is ProcessSigns.ENDS:  # it renews its heartbeat until it has ended
            return now - self._ends_since.setdefault(heartbeat.run, now) > LEAVE_S
        return processes is ProcessSigns.LIVES or heartbeat.run in self._changed

    def _is_silent(self, heartbeat: Heartbeat, processes: ProcessSigns, now: float) -> bool:
        """Return True if a heartbeat has not changed for too long."""
        beat, _ = self._seen.setdefault(heartbeat.run, (heartbeat.beat, now))
        if beat != heartbeat.beat:
            self._seen[heartbeat.run] = heartbeat.beat, now
            self._changed.add(heartbeat.run)
        return processes is not ProcessSigns.LIVES and now - self._seen[heartbeat.run][1] > silence_limit_s(heartbeat)
