"""Processes of this machine, identified by pid and start time.

The kernel reuses pids, so a pid alone does not identify a process. Together with the start time from ``/proc/PID/stat``
it does.

psutil cannot take this module's place. It gives a start time by the wall clock, which may be set, and does not show
that a process is exiting. And its import would slow the start of every rank, keeper and waiter.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Literal, NamedTuple

from taskgraph.notices import line_start

_PR_SET_PDEATHSIG = 1
# This program sets PR_SET_PDEATHSIG, so that the kernel kills it when its parent ends, and then replaces itself by the
# command. It exits if the parent has already ended. A separate interpreter does this, because no Python code is safe
# between fork and exec if the parent has other threads.
_TIED = """
import ctypes, os, sys
libc = ctypes.CDLL(None)
libc.prctl(1, 9)
if os.getsid(0) == os.getpid():  # no terminal can hang up on it, so SIGHUP is meant: take the default action
    libc.signal(1, None)
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""
_LIBC = ctypes.CDLL(None, use_errno=True)
# A Python that was built for old kernels, such as conda's, has no functions for these system calls. Their numbers are
# the same on all architectures but Alpha and MIPS.
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_EXITING = 0x4  # PF_EXITING: set as soon as a process dies, long before its memory is freed and its pidfd fires
_TRACKER = b".resource_tracker import main"
"""In the command of the process by which multiprocessing or loky frees semaphores and shared memory.

It does so when all their users have ended, and then exits. Killing it would leave them in ``/dev/shm``.
"""
_HIDDEN = -1
"""The start time of another user's process that the mount option ``hidepid`` keeps us from reading."""


class Condition(Enum):
    """The condition of a process."""

    RUNNING = auto()
    STOPPED = auto()
    """Stopped by SIGSTOP or by a terminal."""
    TRACED = auto()
    """Stopped by a debugger."""
    GONE = auto()
    """Dead, exiting, or a zombie."""


class Stat(NamedTuple):
    """The fields of ``/proc/PID/stat`` that are used here."""

    name: str
    state: str
    parent: int
    flags: int
    reaped_faults: int
    """Minor page faults of the children that have ended and were waited for. Every process has some."""
    start: int
    exit: int
    """Wait status of a process that has ended or is exiting; 0 if this user has no permission to read it."""

    @property
    def condition(self) -> Condition:
        """The condition that state and flags mean."""
        if self.state in "ZXx" or self.flags & _EXITING:
            return Condition.GONE
        return {"T": Condition.STOPPED, "t": Condition.TRACED}.get(self.state, Condition.RUNNING)


class Process(NamedTuple):
    """A unique process: its pid, and its start time in clock ticks since boot."""

    pid: int
    start: int

    @classmethod
    def of(cls, pid: int) -> Process | None:
        """Return the process that has this pid now. None if there is none."""
        found = read_stat(pid)
        return None if found is None else cls(pid, found.start)

    @classmethod
    def current(cls) -> Process:
        """Return the calling process."""
        found = cls.of(os.getpid())
        if found is None:
            raise RuntimeError("/proc is not mounted: taskgraph needs it to identify processes")
        return found

    def age_s(self) -> float:
        """Return how long the process has existed at least, in seconds."""
        return clock_of_machine() - (self.start + 1) / os.sysconf("SC_CLK_TCK")

    def __str__(self) -> str:
        return f"pid {self.pid}"


def clock_of_machine() -> float:
    """Return a monotonic time in seconds that also counts while a process is stopped or the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read_stat(pid: int) -> Stat | None:
    """Read ``/proc/PID/stat``. None if there is no such process, or if it is hidden from this user."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            text = file.read()
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None
    return parse_stat(text) if text else None


def parse_stat(text: str) -> Stat:
    """Parse the content of ``/proc/PID/stat``."""
    opening, closing = text.index("("), text.rindex(")")  # a name may hold spaces and parentheses
    rest = text[closing + 2 :].split()
    name, state = text[opening + 1 : closing], rest[0]
    return Stat(name, state, int(rest[1]), int(rest[6]), int(rest[8]), int(rest[19]), int(rest[49]))


def condition(process: Process) -> Condition:
    """Return the current condition of a process."""
    if process.start == _HIDDEN:
        return Condition.RUNNING if _is_of_other_user(process.pid) else Condition.GONE
    if (found := read_stat(process.pid)) is None:
        return Condition.RUNNING if _is_ours(process.pid) else Condition.GONE
    return found.condition if found.start == process.start else Condition.GONE


def _is_ours(pid: int) -> bool:
    """Return whether a process exists that we may signal. In a container, ``hidepid`` conceals those outside of it."""
    try:
        os.kill(pid, 0)
    except (OSError, OverflowError):
        return False
    return pid > 0


def _is_of_other_user(pid: int) -> bool:
    """Return whether a process exists that we may not signal. ``hidepid`` does not conceal that."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def alive(process: Process) -> bool:
    """Return True if a process exists and is not exiting. A stopped process is alive."""
    return condition(process) is not Condition.GONE


def name(process: Process) -> str:
    """Return the command name, truncated by the kernel to 15 characters; empty if the process has ended."""
    if process.start == _HIDDEN:  # root's slurmstepd is the parent of all that Slurm starts
        return "slurmstepd" if "SLURM_JOB_ID" in os.environ else ""
    found = read_stat(process.pid)
    return found.name if found is not None and found.start == process.start else ""


def environment_of(process: Process) -> dict[str, str]:
    """Return the variables with which a process was started. Raises `OSError` if they cannot be read."""
    with open(f"/proc/{process.pid}/environ", "rb") as file:
        return dict(item.partition("=")[::2] for item in os.fsdecode(file.read()).split("\0"))


def ancestors(process: Process) -> Iterator[Process]:
    """Yield the parent of a process, the parent's parent and so on, without init. A hidden one is the last."""
    found = read_stat(process.pid)
    while found is not None and found.parent > 1:
        pid = found.parent
        found = read_stat(pid)
        if found is not None:
            yield Process(pid, found.start)
        elif _is_of_other_user(pid):
            yield Process(pid, _HIDDEN)


def _all_stats() -> Iterator[tuple[Process, Stat]]:
    for entry in os.listdir("/proc"):
        if entry.isdigit() and (found := read_stat(int(entry))) is not None:
            yield Process(int(entry), found.start), found


def all_processes() -> Iterator[Process]:
    """Yield all processes of this machine that ``/proc`` shows to this user."""
    return (process for process, _ in _all_stats())


def children(pid: int) -> Iterator[Process]:
    """Yield the children of a process that are alive."""
    return (process for process, stat in _all_stats() if stat.parent == pid and stat.condition is not Condition.GONE)


def descendants(process: Process) -> list[Process]:
    """Return the children of a process, their children and so on. Zombies count."""
    by_parent: dict[int, list[Process]] = {}
    for other, stat in _all_stats():
        by_parent.setdefault(stat.parent, []).append(other)
    family = [process]
    for member in family:
        family += by_parent.pop(member.pid, [])
    return family[1:]


def signal_mask(process: Process, which: Literal["SigIgn", "SigCgt"]) -> set[int]:
    """Return the signals that a process ignores, or those that it handles. Empty if it has ended."""
    with contextlib.suppress(OSError), open(f"/proc/{process.pid}/status", encoding="utf-8", errors="replace") as file:
        mask = next((int(line.split()[1], 16) for line in file if line.startswith(which)), 0)
        return {number for number in range(1, signal.NSIG) if mask >> (number - 1) & 1}
    return set()


def has_outlived_children(pid: int) -> bool:
    """Return True if a process has had children, and none of them is alive."""
    # This is polled while ranks compute, so the usual answer must not need a scan of all processes. The kernel's list
    # is optional and may be incomplete, and so can only show that a child lives.
    with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{pid}/children", "rb") as children:
        known = (read_stat(int(child)) for child in children.read().split())
        if any(stat is not None and stat.condition is not Condition.GONE for stat in known):
            return False
    found = read_stat(pid)
    stats = [stat for _, stat in _all_stats() if stat.parent == pid]
    had_children = bool(stats) or (found is not None and found.reaped_faults > 0)
    return had_children and all(stat.condition is Condition.GONE for stat in stats)


def has_other_users() -> bool:
    """Return True if another person has a process on this machine. Root and services have user ids below 1000."""
    for process in all_processes():
        with contextlib.suppress(OSError):  # the process has ended
            if os.stat(f"/proc/{process.pid}").st_uid not in (os.geteuid(), *range(1000), 65534):
                return True
    return False


def signal_at_death_of_parent(number: int) -> None:
    """Let the kernel send this process a signal when the thread that has started it ends; 0: none."""
    _LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number))


@contextlib.contextmanager
def killed_with_parent() -> Iterator[None]:
    """Let the kernel kill this process if its parent ends inside this context."""
    signal_at_death_of_parent(signal.SIGKILL)
    try:
        yield
    finally:
        signal_at_death_of_parent(0)


@contextlib.contextmanager
def blocked(number: int) -> Iterator[None]:
    """Block a signal in this thread, and for good in the processes that it starts inside this context."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [number])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def tied(command: Sequence[str]) -> list[str]:
    """Return a command that executes `command` and is killed by the kernel when the thread that starts it ends."""
    return [sys.executable, "-I", "-S", "-c", _TIED, str(os.getpid()), *command]


def kill(process: Process, sig: int = signal.SIGKILL) -> bool:
    """Send a signal to this process, never to a newer process with the same pid.

    Returns
    -------
    bool
        False if the process has already ended.
    """
    descriptor = open_pidfd(process)
    if descriptor is None:
        return False
    try:
        if descriptor < 0:
            os.kill(process.pid, sig)
        else:
            _syscall(_PIDFD_SEND_SIGNAL, descriptor, sig, 0, 0)
    except ProcessLookupError:
        return False
    finally:
        if descriptor >= 0:
            os.close(descriptor)
    return True


def kill_group(leader: Process) -> None:
    """Kill the process group of a rank that has ended, if it led one: launchers give each rank a group of its own.

    Its children would live on, and the launcher would wait for them to close the rank's output. The caller is
    spared, and so are resource trackers.
    """
    if Process.of(leader.pid) in (None, leader):  # the kernel does not reuse the id of a group that has members
        seen = {Process.current()}
        while found := set(_members(leader.pid)) - seen:  # one may start another between the search and its death
            seen |= found
            for process in found:
                with contextlib.suppress(OSError), open(f"/proc/{process.pid}/cmdline", "rb") as command:
                    if _TRACKER not in command.read():
                        kill(process)


def _members(group: int) -> Iterator[Process]:
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):  # it has ended
            if os.getpgid(pid) == group and (process := Process.of(pid)):
                yield process


@contextlib.contextmanager
def unbound() -> Iterator[None]:
    """Let processes that this thread starts use every core, not only the one to which the launcher has bound the rank.

    The rank itself spins on that core.
    """
    bound = os.sched_getaffinity(0)
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, range(max(os.cpu_count() or 1, max(bound) + 1)))
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.sched_setaffinity(0, bound)


def _syscall(number: int, *arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, (number, *arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def open_pidfd(process: Process) -> int | None:
    """Return a pidfd; None if the process has ended, -1 if the kernel does not support pidfds."""
    try:
        descriptor = _syscall(_PIDFD_OPEN, process.pid, 0)
    except ProcessLookupError:
        return None
    except OSError:
        return -1 if alive(process) else None
    found = read_stat(process.pid)  # after the open: now the descriptor cannot change its process
    if not (alive(process) if found is None else found.start == process.start):
        os.close(descriptor)
        return None
    return descriptor


class Watch:
    """Waits for the end of several processes at once.

    One thread calls `add`, `remove`, `wait` and `close`. Any thread may call `wake`.
    """

    POLL_S = 0.05
    """How often processes are checked if the kernel does not support pidfds, in seconds."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._descriptors: dict[int, Process] = {}
        self._polled: set[Process] = set()
        self._gone: list[Process] = []
        self.quiet = True
        """True if the last `wait` returned because its time limit had passed."""
        self._woken, self._waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll.register(self._woken, select.POLLIN)

    def add(self, process: Process) -> None:
        """Watch another process. If it has already ended, the next `wait` returns it."""
        if process in self._polled or process in self._descriptors.values():
            return
        descriptor = open_pidfd(process)
        if descriptor is None:
            self._gone.append(process)
        elif descriptor < 0:
            self._polled.add(process)
        else:
            self._descriptors[descriptor] = process
            self._poll.register(descriptor, select.POLLIN)

    def add_descriptor(self, descriptor: int) -> None:
        """Let input on a file descriptor end a `wait`. The caller reads it, and closes it after this watch."""
        self._poll.register(descriptor, select.POLLIN)

    def remove(self, process: Process) -> None:
        """Stop watching a process. `wait` will not return it, even if it has already ended."""
        self._polled.discard(process)
        self._gone = [gone for gone in self._gone if gone != process]
        for descriptor in [d for d, watched in self._descriptors.items() if watched == process]:
            self._forget(descriptor)

    def wait(self, timeout_s: float) -> list[Process]:
        """Return the processes that have ended, each once. Wait up to `timeout_s` seconds for one, or until `wake`."""
        if self._gone:
            timeout_s = 0
        if self._polled:
            timeout_s = min(timeout_s, self.POLL_S)
        ready = self._poll.poll(max(timeout_s, 0) * 1000)
        for descriptor, _ in ready:
            if descriptor == self._woken:
                self._drain()
            elif descriptor in self._descriptors:
                self._gone.append(self._forget(descriptor))
        for process in [p for p in self._polled if not alive(p)]:
            self._polled.remove(process)
            self._gone.append(process)
        ended, self._gone = self._gone, []
        self.quiet = not ready and not ended
        return ended

    def wake(self) -> None:
        """Make the running `wait` return at once, or the next one if none is running."""
        try:
            os.write(self._waker, b"\0")
        except BlockingIOError:
            pass  # the pipe is full, so a wake-up is pending
        except OSError:
            pass  # the watch is closed

    def close(self) -> None:
        """Stop watching and close all descriptors. Idempotent."""
        for descriptor in list(self._descriptors):
            self._forget(descriptor)
        for end in ("_woken", "_waker"):
            if (descriptor := getattr(self, end)) >= 0:
                setattr(self, end, -1)
                os.close(descriptor)

    def _forget(self, descriptor: int) -> Process:
        self._poll.unregister(descriptor)
        os.close(descriptor)
        return self._descriptors.pop(descriptor)

    def _drain(self) -> None:
        try:
            while os.read(self._woken, 4096):
                pass
        except BlockingIOError:
            pass


def open_stderr(process: Process, descriptor: int = 2) -> int:
    """Return a descriptor of the standard error of another process."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    return os.open(f"/proc/{process.pid}/fd/{descriptor}", flags)


def print_for(process: Process, line: str, descriptor: int = 2) -> None:
    """Print a line on the standard error of another process, unless that is a socket, which cannot be opened."""
    with contextlib.suppress(OSError), open(open_stderr(process, descriptor), "wb", buffering=0) as stderr:
        start = line_start(f"/proc/{process.pid}/fd/{descriptor}") or ""
        stderr.write(f"{start}{line}\n".encode())
