"""Tell the errors of a program from those that only show that its process, device or host is in trouble."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.rank.error_ending import ending_of_error
from taskgraph.core.rank.exit import exit_forked_child
from taskgraph.ids import Epoch, Rank, TaskId

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Triage:
    """The first look at an exception on one rank.

    Attributes
    ----------
    pid
        The process of the rank. A child that user code has forked may raise too.
    launcher_gone
        Returns True if the launcher of this rank has ended.
    loss_of_files
        Returns the ending of the job if the directory of this host is gone. An error then only follows from that.
    can_be_replaced
        Returns True if the other ranks should go on without this one, when its device has failed.
    """

    rank: Rank
    pid: int
    launcher_gone: Callable[[], bool]
    loss_of_files: Callable[[], Ending | None]
    can_be_replaced: Callable[[], bool]

    def ending_of(self, error: BaseException, task: TaskId | None, epoch: Epoch | None) -> Ending | None:
        """Return how an error would end the job, or None if it does not count. Exit if it ends only this process."""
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
            os.kill(self.pid, signal.SIGKILL)  # its library may hang in any cleanup
        return ending
