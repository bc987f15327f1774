"""How a job ends: the value of its status key, and the text that describes it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.decision import Decision
from taskgraph.ids import Epoch, Rank, TaskId

STOPPED_EARLY = 75
"""The exit status of a job that was asked to stop early, with a checkpoint to resume from. It is EX_TEMPFAIL."""


ALONE_S = 30.0
"""How long a rank that was declared dead waits for news that the others continue without it, in seconds."""

LONGEST_LINE = 16
"""How many ranks may become the main one. Each of them costs it a connection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """The end of a job. The first one that is written counts for every rank.

    Attributes
    ----------
    status
        The value that ``start()`` returns on every rank; 0 is success.
    message
        One line for a person; empty on success.
    details
        The traceback of user code, as text, or empty.
    saved
        What a job that ends because of an error has saved for its next run and for a replay, one message in each line.
    lost
        Whether only the state in memory was lost. Another attempt may then find a checkpoint or snapshots to resume
        from.
    is_asked_for
        Whether the supervisor ends the attempt to launch the job again. The ranks exit without a word then. With an
        `epoch` the job has paused before that one.
    is_of_device
        Whether a device on the host of `rank` has failed.
    hosts_needed
        If the remaining hosts lack the memory for all tasks: on how many the job has run. Otherwise 0.
    rank, task, epoch, channel
        Where the cause lies, if known.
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
        """Whether the job ends because of its surroundings, without saving its last state. No rank is to blame then."""
        return self.lost or (bool(self.message) and self.rank is None and self.status != STOPPED_EARLY)

    def encode(self) -> bytes:
        """Return the value of the key ``status``."""
        return typed_json.dumps(self)

    @classmethod
    def decode(cls, value: bytes) -> Ending:
        """Read the value of the key ``status``. Raises ValueError if it is invalid."""
        return typed_json.loads(cls, value)

    def with_note(self, note: str) -> Ending:
        """Return this ending with a further message in `saved`."""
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
    """Return the ranks that may become the main one when a job has finished, in their order.

    That of task 0 is the first. Then come those whose death would be noticed. A spare rank may lack the results, so it
    follows those with tasks.
    """
    layout = decision.layout

    def place(rank: Rank) -> tuple[bool, bool, bool]:
        return rank != layout.primary(0), not is_watched(rank), not layout.primaries_of(rank)

    return sorted(decision.live, key=place)[:LONGEST_LINE]


def without_result(rank: Rank) -> Ending:
    """Return the ending of a job whose result was lost with a rank, when all tasks had ended."""
    message = (
        f"the result is lost: rank {rank} died while holding it, after all tasks had finished; run the program again"
    )
    return Ending(status=1, message=message, lost=True)


def status_for_launcher(status: int, *, is_supervised: bool) -> int:
    """Return the status with which a rank exits. A supervisor knows of a stop, which a launcher calls a failure."""
    return 0 if status == STOPPED_EARLY and is_supervised else status


def status_of_dead(listed: bool, ending: Ending | None) -> int | None:
    """Return the exit status of a live rank that was declared dead, or None while it has to stay.

    Some launchers continue after a death. They return the status of the other ranks only if this one exits with 0. So 0
    means that the others finish the job, and the rank must not exit with 0 before this is known.

    Parameters
    ----------
    listed
        Whether the newest generation still contains the rank.
    ending
        The ending of the job, if known. An ending with a message reaches this rank in the same way as any other rank.
    """
    if ending is not None:
        return None if ending.message else ending.status
    return None if listed else 0


class JobEnded(Exception):
    """The job has ended before this rank left it in the regular way.

    Attributes
    ----------
    everywhere
        True if the end is recorded in etcd, so that it holds for every rank. False if it holds only for ranks that have
        lost etcd.
    """

    def __init__(self, ending: Ending, *, everywhere: bool = False) -> None:
        super().__init__(ending.describe())
        self.ending = ending
        self.everywhere = everywhere
