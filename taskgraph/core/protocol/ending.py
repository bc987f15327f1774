"""Describe how a job ends: the value of its ``status`` key in etcd, and the exit statuses that follow from it.

The first `Ending` that is written to that key ends the job on every rank, so all ranks report the same outcome.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.decision import Decision
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Rank, TaskId

STOPPED_EARLY = 75
"""The exit status of a job that was asked to stop early, with a checkpoint to resume from. It is EX_TEMPFAIL."""


ALONE_S = 30.0
"""How long a rank that was declared dead waits for a sign that the others continue without it, in seconds."""

LONGEST_LINE = 16
"""The maximum length of the `line_of_succession`. The main rank needs a connection to each rank in that line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """The outcome of a job. The first ending that is written to etcd applies to every rank.

    Attributes
    ----------
    status
        The value that ``start()`` returns on every rank; 0 is success.
    message
        A one-line explanation for the user; empty on success.
    details
        The traceback of user code, as text, or empty.
    saved
        If the job ends because of an error: messages about what it has saved for its next run and for a replay, one per
        line.
    lost
        Whether the job ends only because its state in memory was lost. Another attempt may then find a checkpoint or
        snapshots to resume from.
    is_asked_for
        Whether the supervisor has asked to end the attempt, in order to launch the job again. The ranks then exit
        without printing anything. If `epoch` is set, the job has paused before that epoch.
    is_of_device
        Whether a device on the host of `rank` has failed.
    hosts_needed
        If the remaining hosts lack the memory for all tasks: the number of hosts on which the job ran before the
        failure. Otherwise 0.
    rank, task, epoch, channel
        Where the failure occurred, if known.
    """

    status: int
    message: str = ""
    details: str = ""
    saved: str = ""
    lost: bool = False
    is_asked_for: bool = False
    is_of_device: bool = False
    hosts_needed: int = 0
    rank: Rank | None = None
    task: TaskId | None = None
    epoch: Epoch | None = None
    channel: str | None = None

    @property
    def is_cut_short(self) -> bool:
        """Whether the job was ended by its environment, such as a lost host or launcher, without saving its last state.

        Such an ending is not caused by an error on any rank.
        """
        return self.lost or (bool(self.message) and self.rank is None and self.status != STOPPED_EARLY)

    def encode(self) -> bytes:
        """Return the value of the key ``status``."""
        return typed_json.dumps(self)

    @classmethod
    def decode(cls, value: bytes) -> Ending:
        """Read the value of the key ``status``. Raises ValueError if it is invalid."""
        return typed_json.loads(cls, value)

    def with_note(self, note: str) -> Ending:
        """Return a copy of this ending with `note` appended to `saved`."""
        return replace(self, saved=f"{self.saved}\n{note}".strip())

    def describe(self) -> str:
        """Return the message in one line, with rank, task, epoch and channel if they are known."""
        location = [
            f"{name} {value}"
            for name, value in (
                ("rank", self.rank),
                ("task", self.task),
                ("epoch", self.epoch),
                ("channel", self.channel),
            )
            if value is not None
        ]
        return f"{', '.join(location)}: {self.message}" if location else self.message


def line_of_succession(decision: Decision, is_watched: Callable[[Rank], bool]) -> list[Rank]:
    """Return the ranks that may become the main rank of a finished job, in order of preference.

    The primary of task 0 comes first. Next come the ranks whose death after the job would be noticed by the launcher or
    the supervisor (`is_watched`). Within each group, ranks with tasks precede spare ranks, because a spare rank may
    lack the results.
    """
    layout = decision.layout

    def place(rank: Rank) -> tuple[bool, bool, bool]:
        return rank != layout.primary(0), not is_watched(rank), not layout.primaries_of(rank)

    return sorted(decision.live, key=place)[:LONGEST_LINE]


def without_result(rank: Rank) -> Ending:
    """Return the ending of a job in which all tasks finished, but `rank` then died while holding the result."""
    message = (
        f"the result is lost: rank {rank} died while holding it, after all tasks had finished; run the program again"
    )
    return Ending(status=1, message=message, lost=True)


def status_for_launcher(status: int, *, is_supervised: bool) -> int:
    """Return the exit status of a rank's process, given the `status` of the job.

    A launcher treats any nonzero status as a failure. A supervisor learns of an early stop by other means, so its ranks
    exit with 0 instead of `STOPPED_EARLY`.
    """
    return 0 if status == STOPPED_EARLY and is_supervised else status


def status_of_dead(listed: bool, ending: Ending | None) -> int | None:
    """Return the exit status of a rank that is running but was declared dead, or None if it must not exit yet.

    Some launchers continue after a death, and return the status of the other ranks only if this rank exits with 0. A
    status of 0 thus promises that the other ranks will finish the job, and this rank must not exit with 0 before that
    is known.

    Parameters
    ----------
    listed
        Whether the newest generation still contains the rank.
    ending
        The ending of the job, if known. For an ending with a message, the result is None, because this rank then leaves
        by the same path as all other ranks.
    """
    if ending is not None:
        return None if ending.message else ending.status
    return None if listed else 0


class JobEnded(Exception):
    """Raised on a rank when the job has ended before the rank has reached its regular end.

    Attributes
    ----------
    everywhere
        True if the end is recorded in etcd, so that it holds for every rank. False if it holds only for the ranks that
        have lost their connection to etcd.
    """

    def __init__(self, ending: Ending, *, everywhere: bool = False) -> None:
        super().__init__(ending.describe())
        self.ending = ending
        self.everywhere = everywhere
