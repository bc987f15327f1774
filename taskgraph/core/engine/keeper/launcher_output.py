"""Print messages for the user after the launcher has exited.

On SIGTERM, ``mpirun`` kills its ranks and stops forwarding their output, so the keeper writes directly to the file that
was the launcher's standard error.
"""

import os
from contextlib import suppress

from taskgraph.core.system.processes import Process, open_stderr, print_for
from taskgraph.notices import notice


class LauncherOutput:
    """The standard error of a launcher. Nothing is written if there is no launcher, or the file cannot be opened."""

    def __init__(self, launcher: Process | None) -> None:
        self._descriptor = -1
        if launcher is not None:
            with suppress(OSError):  # with O_PATH, the reader of a pipe does not wait for us to close it
                self._descriptor = os.open(f"/proc/{launcher.pid}/fd/2", os.O_PATH | os.O_CLOEXEC)

    def hold(self) -> None:
        """Open the file for writing, so that the reader of a pipe waits for the keeper's last messages."""
        with suppress(OSError), open(open_stderr(Process.current(), self._descriptor), "wb") as held:
            os.dup2(held.fileno(), self._descriptor, inheritable=False)

    def say(self, text: str) -> None:
        """Write a message."""
        print_for(Process.current(), notice(text), self._descriptor)
