"""Make the launcher fail if all ranks have died. On its own, ``mpirun --with-ft ulfm`` would return 0.

The launcher does not exit while any process has the standard error of one of its ranks open. So the keeper opens the
standard error of the last live rank. If that rank dies too, the keeper then has time to terminate the launcher.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Iterable
from contextlib import suppress

from taskgraph.core.engine.host.roster import RosterEntry
from taskgraph.core.protocol.relaunch import ENDING
from taskgraph.core.system.process_handle import ProcessExit
from taskgraph.core.system.processes import Process, alive, kill, open_stderr, print_for
from taskgraph.notices import notice

log = logging.getLogger(__name__)


class LastRank:
    """Keeps the launcher from exiting while only one rank is left.

    Parameters
    ----------
    launcher
        The process that has started the ranks.
    """

    def __init__(self, launcher: Process) -> None:
        self._launcher = launcher
        self._held = -1
        self._is_ending = False

    def update(self, roster: Iterable[RosterEntry]) -> None:
        """Hold the launcher if only one rank is alive and none has left the job cleanly. Otherwise release it."""
        entries = list(roster)
        living = [entry.process for entry in entries if alive(entry.process)]
        if len(living) > 1 or any(entry.left for entry in entries):
            self.release()
        elif living and self._held < 0:
            with suppress(OSError):  # it has just died
                self._held = open_stderr(living[0])

    def end_launcher(self, why: str) -> None:
        """Terminate the launcher, and print the reason on its standard error. It stays held until the keeper exits."""
        log.warning("ending the launcher: %s", why)
        self._is_ending = True
        print_for(self._launcher, notice(why))
        kill(self._launcher, signal.SIGTERM)

    def release(self) -> None:
        """Let the launcher exit normally."""
        if self._held >= 0 and not self._is_ending:
            os.close(self._held)
            self._held = -1


def counts_as_success(death: ProcessExit) -> bool:
    """Return True if ``mpirun --with-ft ulfm`` returns 0 although a rank has died in this way.

    If a rank exits with a nonzero status, mpirun returns that status. If a rank dies of one of the `ENDING` signals, we
    assume that someone is terminating the launcher, which passes the signal on to its ranks.
    """
    return death.status in (None, 0) or death.signal not in (None, *ENDING)
