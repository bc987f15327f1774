"""Track the requests of a rank's tasks to end the job, and make those from callbacks survive a recovery.

An epoch that calls ``shutdown`` calls it again when it is repeated. An ``on_commit`` call is not repeated, and its
request reaches a snapshot only after the next epoch. So until the end is safe, the host does not record that call as
made, and a rank that takes the task over makes it again. A rank that survives simply remembers the request.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from taskgraph.core.protocol.inventory import NO_END
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId


@dataclass(slots=True)
class LateShutdown:
    """A request from a callback that ran when `boundary` was safe.

    `calls_done` is the task's true count of calls, which is withheld from the host's record.
    """

    boundary: Epoch
    status: int
    calls_done: int = 0


class Shutdowns:
    """The requests of one rank.

    Attributes
    ----------
    asked
        The highest exit status that a task has passed to `ask`, or `NO_END`.
    decided
        The status of the job once its last epoch has ended, or `NO_END`.
    callback
        While callbacks are running, their task and the safe boundary. Otherwise None.
    late
        The requests from callbacks, by task.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self.asked = self.decided = NO_END
        self.callback: tuple[TaskId, Epoch] | None = None
        self.late: dict[TaskId, LateShutdown] = {}

    def adopt(self, boundary: Epoch, tasks: Container[TaskId]) -> None:
        """Enter a generation in which this rank restores some tasks to a boundary."""
        self.late = {task: one for task, one in self.late.items() if task in tasks and one.boundary <= boundary}
        self.asked = max((one.status for one in self.late.values()), default=NO_END)
        self.decided, self.callback = NO_END, None

    def ask(self, status: int) -> None:
        """Handle a task's request to end the job."""
        if isinstance(status, bool) or not isinstance(status, int) or not 0 <= status <= 255:
            raise UsageError(f"shutdown: status={status!r} is not an integer from 0 to 255")
        if self.decided != NO_END and (self.callback is None or status > self.decided):
            raise UsageError(
                f"shutdown({status}) was called after the last epoch, when the exit status of the job is already "
                "decided: raise SystemExit(status) instead"
            )
        self.asked = max(self.asked, status)
        if self.callback is not None and self.decided == NO_END:
            task, boundary = self.callback
            self.late.setdefault(task, LateShutdown(boundary, status)).status = self.asked
            self._warn(
                "late shutdown",
                f"task {task} called shutdown from committed or on_commit, so the last epoch of the job depends on "
                "timing. For the same result in every run, call shutdown in a processor",
            )
