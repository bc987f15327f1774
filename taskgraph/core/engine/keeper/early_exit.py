"""Keep the ``mpirun`` of Open MPI 5 from returning 0 after it has lost a daemon.

It then exits within milliseconds, and neither signals its ranks nor waits for them. The only sign is that it removes
its session directory while they are alive. So the keeper on its host puts a directory there that takes a moment to
remove, and kills ``mpirun`` when that begins. This is a race, which a starved keeper can lose.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.processes import Process, kill

_ENTRIES = 2000
"""So many directories take ``mpirun`` tens of milliseconds."""


def watch_for_early_exit(launcher: Process, session: str, has_ranks: Callable[[], bool]) -> None:
    """Kill the launcher if it removes its session directory while `has_ranks` is true. Call this in the main thread."""
    delay = Path(session, "taskgraph").resolve()

    def on_removal(number: int, frame: object) -> None:
        if has_ranks() and _has_open(launcher, delay):  # else a cleaner of old files is at work
            kill(launcher)
            shutil.rmtree(session, ignore_errors=True)

    signal.signal(signal.SIGIO, on_removal)
    with suppress(OSError):
        with suppress(FileExistsError):  # the keeper of an earlier job has made it
            delay.mkdir()
            for number in range(_ENTRIES):
                (delay / str(number)).mkdir()
        fcntl.fcntl(os.open(delay, os.O_RDONLY | os.O_DIRECTORY), fcntl.F_NOTIFY, fcntl.DN_DELETE)


def _has_open(process: Process, directory: Path) -> bool:
    with suppress(OSError):
        return any(os.path.realpath(link) == str(directory) for link in Path(f"/proc/{process.pid}/fd").iterdir())
    return False
