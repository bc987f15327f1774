"""Distinguish errors in the program from errors that are only symptoms of a failing process, device or host.

An exception in user code normally ends the job or causes a retry. But the exception may also come from a forked child,
from a launcher that has ended, from the removal of the host's files, or from a broken device. Each of these causes
needs a different response.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.rank.error_ending import ending_of_error
from taskgraph.core.rank.exit import exit_forked_child
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Rank, TaskId

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Triage:
    """Classifies an exception on one rank, before the job decides what to do about it.

    Attributes
    ----------
    pid
        The pid of the rank, to recognize exceptions in a child process that user code has forked.
    launcher_gone
        Returns True if the launcher of this rank has ended.
    loss_of_files
        Returns the job's `Ending` if this host's directory is gone. Any error is then only a consequence of that.
    can_be_replaced
        Returns True if the other ranks should take over this rank's tasks when its device has failed.
    """

    rank: Rank
    pid: int
    launcher_gone: Callable[[], bool]
    loss_of_files: Callable[[], Ending | None]
    can_be_replaced: Callable[[], bool]

    def ending_of(self, error: BaseException, task: TaskId | None, epoch: Epoch | None) -> Ending | None:
        """Return the `Ending` with which `error` would end the job, or None if the error is to be ignored.

        If the error should end only this process, the process exits, and this method does not return.
        """
        if os.getpid() != self.pid:
            exit_forked_child(error)
        ending = self.loss_of_files() or ending_of_error(error, self.rank, task, epoch)

        # If the terminal is closed together with the launcher, every `print` raises an error until the keeper kills
        # this rank.
        if self.launcher_gone():
            log.info("the launcher is gone, so this error is ignored: %s", ending.describe())
            return None
        if ending.is_of_device and self.can_be_replaced():
            log.warning("the device of rank %d failed with %s; the rank is exiting", self.rank, ending.message)
            os.kill(self.pid, signal.SIGKILL)  # the device's library might hang in any kind of cleanup
        return ending
