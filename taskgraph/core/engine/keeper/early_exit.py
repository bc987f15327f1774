"""Keep the ``mpirun`` of Open MPI 5 from returning 0 after it has lost a daemon.

It then exits within milliseconds, and neither signals its ranks nor waits for them. The only sign is that it removes
its session directory while they are alive. So the keeper on its host puts a directory there that takes a moment to
remove, and ends ``mpirun`` when that begins. This is a race, which a starved keeper can lose.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.processes import Process, alive, kill

_ENTRIES = 2000
"""So many directories take ``mpirun`` tens of milliseconds."""
_INTERRUPTS = signal.SIGHUP, signal.SIGINT, signal.SIGTERM
"""At the third interrupt, ``mpirun`` exits with 1 from within its handler. Equal signals would merge into one."""
_TO_EXIT_S = 1.0


def watch_for_early_exit(launcher: Process, session: str, has_ranks: Callable[[], bool]) -> None:
    """End the launcher if it removes its session directory while `has_ranks` is true. Call this in the main thread."""
    delay = Path(session, "taskgraph").resolve()

    def on_removal(number: int, frame: object) -> None:
        if has_ranks() and _has_open(launcher, delay):  # else a cleaner of old files is at work
            _end(launcher)
            shutil.rmtree(session, ignore_errors=True)

    signal.signal(signal.SIGIO, on_removal)
    with suppress(OSError):
        with suppress(FileExistsError):  # the keeper of an earlier job has made it
            delay.mkdir()
            for number in range(_ENTRIES):
                (delay / str(number)).mkdir()
        fcntl.fcntl(os.open(delay, os.O_RDONLY | os.O_DIRECTORY), fcntl.F_NOTIFY, fcntl.DN_DELETE)


def _end(launcher: Process) -> None:
    """End the launcher with status 1 if it obeys. The status of a killed one reads as a lack of memory."""
    for number in _INTERRUPTS:
        kill(launcher, number)
    deadline = time.monotonic() + _TO_EXIT_S
    while alive(launcher) and time.monotonic() < deadline:
        time.sleep(0.01)
    kill(launcher)


def _has_open(process: Process, directory: Path) -> bool:
    with suppress(OSError):
        return any(os.path.realpath(link) == str(directory) for link in Path(f"/proc/{process.pid}/fd").iterdir())
    return False
