"""Watch one process closely: whether it is alive, and how it ended.

An open descriptor of ``/proc/PID/stat`` takes a few microseconds to read and never shows another process with the same
pid. It reports a death as soon as the process begins to exit. A pidfd reports it only when the memory is freed, which
takes seconds for a large process. The exit status is available from the same moment. After the parent has waited for
the process, only newer kernels (Linux 6.15) still return the status.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import struct

from taskgraph.core.system.processes import Condition, Process, condition, open_pidfd, parse_stat
from taskgraph.data_classes import NamedTuple

_GET_INFO = 0xC040FF0B
_INFO_EXIT = 1 << 3
_INFO = struct.Struct("=QQ11Ii")
_CORE = 0x80


class ProcessExit(NamedTuple):
    """How a process ended: its wait status, or None if that is not available any more."""

    status: int | None

    @property
    def signal(self) -> int | None:
        """The signal that killed the process; None if it exited."""
        return None if self.status is None else self.status & ~_CORE & 0xFF or None

    def __str__(self) -> str:
        """Return a readable description."""
        if self.status is None:
            return "ended"
        if self.signal is None:
            return f"exited with code {self.status >> 8}"
        try:
            name = signal.Signals(self.signal).name
        except ValueError:
            name = f"signal {self.signal}"
        return f"killed by {name}" + (", core dumped" if self.status & _CORE else "")


class ProcessHandle:
    """A process that is watched. Call `close` at the end."""

    def __init__(self, process: Process) -> None:
        self.process = process
        descriptor = open_pidfd(process)
        self._pidfd = -1 if descriptor is None else descriptor
        self._stat = -1
        self._status: int | None = None
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is hidden
            self._stat = os.open(f"/proc/{process.pid}/stat", os.O_RDONLY | os.O_CLOEXEC)

    def condition(self) -> Condition:
        """Return the current condition of the process."""
        if self._stat < 0:
            return condition(self.process)
        try:
            found = parse_stat(os.pread(self._stat, 4096, 0).decode(errors="replace"))
        except ProcessLookupError:
            return Condition.GONE
        if found.start != self.process.start:
            return Condition.GONE
        if found.condition is Condition.GONE:
            self._status = found.exit
        return found.condition

    def exit(self) -> ProcessExit:
        """Return how the process ended. Call this after `condition` has returned GONE."""
        if self._status is None:
            self._status = self._status_from_kernel()
        return ProcessExit(self._status)

    def _status_from_kernel(self) -> int | None:
        """Return the wait status of a process that its parent has already waited for."""
        if self._pidfd < 0:
            return None
        buffer = bytearray(_INFO.pack(_INFO_EXIT, *[0] * 13))
        try:
            fcntl.ioctl(self._pidfd, _GET_INFO, buffer)
        except OSError:
            return None
        mask, *_, status = _INFO.unpack(buffer)
        return int(status) if mask & _INFO_EXIT else None

    def close(self) -> None:
        """Close the descriptors. Idempotent."""
        for name in ("_pidfd", "_stat"):
            if (descriptor := getattr(self, name)) >= 0:
                setattr(self, name, -1)
                os.close(descriptor)


def killed_for_memory() -> int:
    """Return how many processes the kernel has killed for lack of memory; -1 if it does not count them."""
    try:
        with open("/proc/vmstat", encoding="ascii") as file:
            return next(int(line.split()[1]) for line in file if line.startswith("oom_kill "))
    except (OSError, StopIteration, ValueError):
        return -1
