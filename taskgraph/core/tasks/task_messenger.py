"""Messages from task to task without channels. A task may send any number of them, at any time of an epoch.

A task receives the messages of another task in the order in which they were sent. The address of a message takes the
place of the channel's key and of the epoch (`taskgraph._native.messaging.mailbox`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import Any, Protocol, TypeVar, runtime_checkable

from taskgraph.ids import Epoch, Rank, TaskId

MOST_TASKS = 1 << 24
"""Number of tasks that can send messages."""
MOST_TAG = (1 << 31) - 1

T = TypeVar("T")


class TaskMessage(Protocol):
    """A value that one task has sent to another."""

    @property
    def source(self) -> TaskId:
        """The task that has sent it."""

    @property
    def tag(self) -> int:
        """The tag, from 0 to `MOST_TAG`."""

    @property
    def value(self) -> Any:
        """The value."""


@runtime_checkable
class RunsLoops(Protocol):
    """A task whose processor runs the loops of all tasks of its rank. Another thread may call these methods."""

    def steps_of_rank(self) -> int:
        """Return a number that changes whenever a task of the rank begins a step."""

    def describe_rank(self, running: TaskId | None) -> str:
        """Say what the rank does, given the task whose code runs."""


class TaskRecords(Protocol):
    """Keeps the records by which a restore checks itself (`taskgraph.state.repeats`)."""

    def note_steps(self, step_s: float) -> None:
        """Note how long a step of a loop takes, so that a stop may run one more for its record."""

    def first_run(self, task: TaskId) -> bytes | None:
        """Return, once, the record of what followed the snapshot from which a task has been restored."""

    def has_use(self, boundary: Epoch) -> bool:
        """Return whether a restore may need the record of what follows a boundary."""

    def expect(self, task: TaskId, boundary: Epoch) -> None:
        """Note that a task records the step after a boundary. Until `keep`, a recovery may prefer an older one."""

    def keep(self, task: TaskId, boundary: Epoch, record: bytes) -> None:
        """Store a record beside the snapshot of a boundary, its copies and its checkpoint."""


class TaskMessenger(Protocol):
    """Sends and receives the messages of one rank. Only one thread at a time may use it.

    Attributes
    ----------
    is_direct
        Whether a task that waits may receive messages itself, and need not ask its owner.
    records
        Those of this rank's tasks.
    """

    is_direct: bool
    records: TaskRecords

    @property
    def first_tasks(self) -> tuple[TaskId, ...]:
        """The first task of each rank that has tasks, ascending. A message to this task reaches the rank."""

    @property
    def last_tasks(self) -> Set[TaskId]:
        """The last task of each rank that has tasks. When it composes an epoch, the others of its rank have done so."""

    @property
    def ranks(self) -> tuple[Rank, ...]:
        """The rank that runs each task. After a failure it is another tuple."""

    @property
    def hosts(self) -> tuple[int, ...]:
        """The number of the host of each task."""

    @property
    def sent(self) -> int:
        """Number of values sent to other ranks since `open`."""

    @property
    def received(self) -> int:
        """Number of values received from other ranks since `open`."""

    def connect(self) -> None:
        """Open the connections to all ranks."""

    def needs_boundary(self) -> bool:
        """Return True if the next boundary shall come soon, for a checkpoint. Only one rank knows this."""

    def is_behind(self) -> bool:
        """Return True if a backup has not acknowledged the newest snapshot of this rank."""

    def runs(self, task: TaskId | None) -> None:
        """Note whose code runs from now on. A failure or an error names this task."""

    def shared(self, make: Callable[[TaskMessenger], T]) -> T:
        """Return an object that all tasks of this rank share. The first call makes it by `make`."""

    def open(self, boxes: Sequence[Any]) -> None:
        """Begin to distribute the values of the current epoch among these mailboxes, those of the rank's tasks."""

    def shut(self) -> None:
        """Keep the values that arrive from now on until the next epoch."""

    @property
    def woken(self) -> list[TaskId]:
        """The tasks whose wait a value has ended, if this rank has several. The caller removes them."""

    @property
    def full(self) -> Set[TaskId]:
        """The tasks that shall get no more values for now."""

    def let_steps_begin(self, seconds: float) -> None:
        """Let tasks begin steps without asking the scheduler, for some time and as long as it gets no message."""

    @property
    def copying_s(self) -> float:
        """Time that this rank has spent so far on the copies of snapshots that others have sent, in seconds."""

    def make_room(self) -> None:
        """Let all senders continue, because no task of the job can run otherwise."""

    def tell_scheduler(self, source: TaskId, destination: TaskId, tag: int, data: bytes) -> None:
        """Send bytes to the scheduler of the rank that runs a task."""

    def take_scheduler_messages(self) -> Sequence[TaskMessage]:
        """Return what was sent to the scheduler of this rank since the last call."""

    def wait(self) -> None:
        """Wait until a message arrives or the function of `when_idle` is called. Raises EpochAborted.

        Return at once if `take_scheduler_messages` would return messages.
        """

    def wait_briefly(self) -> bool:
        """Wait for a message, but not longer than it takes to let another task run. Return whether one has come."""

    def poll(self) -> bool:
        """Receive messages without waiting. Return whether the scheduler has any. Raises EpochAborted."""

    def when_idle(self, call: Callable[[], None]) -> None:
        """Call a function once, when a wait has lasted for some 20 ms.

        If the function itself calls `when_idle`, it is called again if the wait goes on for as long again.
        """
