"""Reach the user after the launcher has ended. ``mpirun`` kills its ranks at SIGTERM, and passes on no more output."""

import os
from contextlib import suppress

from taskgraph.core.system.processes import Process, open_stderr, print_for
from taskgraph.notices import notice


class LauncherOutput:
    """The standard error of a launcher. Without one, or if that cannot be opened, nothing is written."""

    def __init__(self, launcher: Process | None) -> None:
        self._descriptor = -1
        if launcher is not None:
            with suppress(OSError):  # with O_PATH, the reader of a pipe does not wait for this process
                self._descriptor = os.open(f"/proc/{launcher.pid}/fd/2", os.O_PATH | os.O_CLOEXEC)

    def hold(self) -> None:
        """Let the reader of a pipe wait until this process ends, since there may be something to say."""
        with suppress(OSError), open(open_stderr(Process.current(), self._descriptor), "wb") as held:
            os.dup2(held.fileno(), self._descriptor, inheritable=False)

    def say(self, text: str) -> None:
        """Write a message."""
        print_for(Process.current(), notice(text), self._descriptor)
