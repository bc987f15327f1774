"""Makes the launcher fail if all ranks have died. ``mpirun --with-ft ulfm`` alone returns 0, as after a success.

The launcher does not end while a process has the standard error of one of its ranks open. So the keeper opens that of
the last live rank. This gives it the time to end the launcher if this rank dies too.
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
    """Holds the launcher while only one rank is left.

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
        """Hold the launcher if one rank is left, and it runs the job."""
        entries = list(roster)
        living = [entry.process for entry in entries if alive(entry.process)]
        if len(living) > 1 or any(entry.left for entry in entries):
            self.release()
        elif living and self._held < 0:
            with suppress(OSError):  # it has just died
                self._held = open_stderr(living[0])

    def end_launcher(self, why: str) -> None:
        """End the launcher, and print the reason on its standard error. Hold it until this process ends."""
        log.warning("ending the launcher: %s", why)
        self._is_ending = True
        print_for(self._launcher, notice(why))
        kill(self._launcher, signal.SIGTERM)

    def release(self) -> None:
        """Let the launcher end by itself."""
        if self._held >= 0 and not self._is_ending:
            os.close(self._held)
            self._held = -1


def counts_as_success(death: ProcessExit) -> bool:
    """Return True if ``mpirun --with-ft ulfm`` returns 0 although a rank has died in this way.

    It returns the status of a rank that exits with another one. If a person ends the launcher, it kills the ranks.
    """
    return death.status in (None, 0) or death.signal not in (None, *ENDING)
