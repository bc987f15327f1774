"""A rank's child process that runs the user's code, such as a worker of a pool or of the trainer.

Signals
    The child survives the signals that stop a job, since only the rank may act on them. Its subprocesses ignore
    SIGUSR1 and SIGUSR2 too, but can be terminated as usual.
CPUs
    A child that works in place of its rank shares the rank's binding. Any other may use all CPUs of the launcher.
Threads, warning filters and device
    A fork inherits those of the rank, and a new interpreter is given them.
Lifetime
    The child leads a process group, which the kernel kills as soon as the child or the rank ends. `end_children` also
    finds the programs that have left the group, as ``timeout`` does. Only those can outlive a rank that is killed.

To start a new interpreter::

    child = ChildProcess(shares_cpus=True)
    process = child.spawn("from package import serve; serve()", threads=1, stdin=subprocess.DEVNULL)

To fork, or to let a library do so::

    child = ChildProcess(shares_cpus=False)
    with stop_signals_blocked():
        if (pid := os.fork()) == 0:
            child.enter()
            ...
    child.started(pid)

Start children from a thread that outlives them. In both cases finish as follows, even if the child has already ended::

    end_children([child])
    with CHILD_USAGE.own_child():  # or it would count as a subprocess of the program
        process.wait(timeout)
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType

from taskgraph.core.protocol.stopping import WARNINGS
from taskgraph.core.system import launcher, processes
from taskgraph.core.system.processes import Process
from taskgraph.core.system.thread_variables import USUAL
from taskgraph.core.system.warning_filters import current_filters, set_filters

STOP_SIGNALS = (*WARNINGS, signal.SIGTERM, signal.SIGINT)
"""Launchers and batch systems send these to all processes of a job."""

MARK = "TG_CHILD"
"""The variable by which `end_children` recognizes what a child has started. Each child has its own value."""

_SETUP = "TG_CHILD_SETUP"
_START = "import sys; sys.path[:] = {path!r}; __import__({module!r}, fromlist=['*'])._enter_interpreter()\n{code}"
_MPI_SETTING = re.compile(r"(OMPI|PRTE|PMIX)_(MCA_(?!orte_|ess)|ALLOW_)|OMPI_(CC|CXX|FC)$|MPIR_CVAR_|I_MPI_")
_SPARED = "torch_shm_manag"
"""PyTorch's daemon frees the shared memory of dead processes, and exits with its last client, which may be the rank."""

_children: set[Process] = set()
_tethers: set[int] = set()
"""This process's ends of the sockets between a rank and a child. They must close with it, so no fork keeps them."""
_unclaimed: set[int] = set()
"""The other ends of the tethers of children that have yet to start."""
_received: set[int] = set()
_forking = threading.local()


class ChildProcess:
    """One child of this rank.

    Parameters
    ----------
    shares_cpus
        Whether the rank sleeps while the child works, so that they can share the CPUs to which the rank is bound.
    """

    def __init__(self, *, shares_cpus: bool) -> None:
        self._cpus = sorted(os.sched_getaffinity(0) if shares_cpus else launcher.usable_cpus())
        self._rank, self._mark = os.getpid(), uuid.uuid4().hex
        self._process: Process | None = None
        self._ours, self._theirs = (end.detach() for end in socket.socketpair())
        self._open = [self._ours, self._theirs]
        _tethers.add(self._ours)
        _unclaimed.add(self._theirs)

    def spawn(
        self, code: str, *, threads: int, stdin: int | None = None, pass_fds: Sequence[int] = ()
    ) -> subprocess.Popen[bytes]:
        """Run code in a new interpreter with the flags and the path of this one. MPI does not take it for a rank."""
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as multiprocessing does
        program = _START.format(path=list(map(str, sys.path)), module=__name__, code=code)
        environ = child_environment(os.environ, _environment_of_launcher(), threads)
        environ[MARK] = self._mark
        environ[_SETUP] = json.dumps([self._rank, self._cpus, self._theirs, current_filters()])
        try:
            with stop_signals_blocked():
                process = subprocess.Popen(
                    [sys.executable, *flags, "-c", program],
                    env=environ,
                    stdin=stdin,
                    pass_fds=[*pass_fds, self._theirs],
                )
        except OSError:
            self._close()
            raise
        self.started(process.pid)
        return process

    def enter(self) -> None:
        """Become the child. A fork calls this before any code of the user."""
        _unclaimed.remove(self._theirs)
        while _unclaimed:
            os.close(_unclaimed.pop())
        os.environ[MARK] = self._mark
        _enter(self._rank, self._cpus, self._theirs)

    def started(self, pid: int) -> None:
        """Tell the rank which process has become the child."""
        self._process = Process.of(pid)
        if self._process is not None:
            _children.add(self._process)
            _kill_group_on_hangup(self._ours, pid)
        _unclaimed.remove(self._theirs)
        self._open.remove(self._theirs)
        os.close(self._theirs)

    def _close(self) -> None:
        _tethers.difference_update(self._open)
        _unclaimed.difference_update(self._open)
        while self._open:
            os.close(self._open.pop())


def end_children(children: Sequence[ChildProcess]) -> None:
    """Kill some children and all that they have started. The caller reaps them. A second call does nothing."""
    leaders = {child._process for child in children if child._process in _children and child._process is not None}
    for leader in leaders:
        processes.kill(leader)  # it may not have its group yet
        processes.kill_group(leader)
    _children.difference_update(leaders)
    for child in children:
        child._close()
    marks, killed = {child._mark for child in children}, set(leaders)
    # A process may start another between the search and its death.
    while leaders and (found := set(_marked(marks, min(leader.start for leader in leaders))) - killed):
        for process in found:
            with suppress(PermissionError):
                processes.kill(process)
        killed |= found


def _marked(marks: set[str], since: int) -> Iterator[Process]:
    for process in processes.all_processes():
        if process.start >= since and processes.name(process) != _SPARED:
            with suppress(OSError):  # it has ended, or belongs to another user
                if processes.environment_of(process).get(MARK) in marks:
                    yield process


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Hold back the stop signals from the children that start within this context, until they can survive them."""
    with ExitStack() as stack:
        for number in STOP_SIGNALS:
            stack.enter_context(processes.blocked(number))
        yield


def is_unharmed_by(process: Process, number: int) -> bool:
    """Return whether a stop signal cannot have spoiled the work of a descendant of this rank.

    A child that runs subprocesses may already have reaped one that the signal has killed.
    """
    if number in processes.signal_mask(process, "SigIgn"):
        return True
    stat = processes.read_stat(process.pid) if process in _children else None
    return stat is not None and not stat.reaped_faults


def has_received_sigterm() -> bool:
    """Return whether SIGTERM has reached this child, and so perhaps its subprocesses."""
    return signal.SIGTERM in _received


def child_environment(of_rank: Mapping[str, str], of_launcher: Mapping[str, str], threads: int) -> dict[str, str]:
    """Return the variables of a new interpreter. Settings of MPI stay if the launcher was started with them."""
    hidden = (*launcher.LAUNCHERS_OWN, launcher.LONE_RANK, "TASKGRAPH_")
    environ = {
        name: value
        for name, value in of_rank.items()
        if not name.startswith(hidden) or (_MPI_SETTING.match(name) and of_launcher.get(name) == value)
    }
    environ.setdefault("PYTHONHASHSEED", "0")  # or the order of a set would depend on the rank
    environ[launcher.LOCAL_RANK_OF_PARENT] = str(launcher.local_rank_in(of_rank))
    return environ | dict.fromkeys(USUAL, str(threads))


def _environment_of_launcher() -> Mapping[str, str]:
    found = launcher.launchers(Process.current())
    try:
        return processes.environment_of(found[-1]) if found else os.environ
    except OSError:  # Slurm's daemon belongs to root
        return {}


def _enter_interpreter() -> None:
    rank, cpus, tether, filters = json.loads(os.environ.pop(_SETUP))
    _enter(rank, cpus, tether)
    set_filters(filters)


def _enter(rank: int, cpus: Sequence[int], tether: int) -> None:
    os.setpgid(0, 0)
    os.set_inheritable(tether, False)
    _tethers.add(tether)
    _kill_group_on_hangup(tether, os.getpid())
    processes.signal_at_death_of_parent(signal.SIGKILL)  # a fork by compiled code may keep the rank's end open
    if os.getppid() != rank:
        os._exit(1)
    with suppress(OSError):
        os.sched_setaffinity(0, cpus)
    signal.set_wakeup_fd(-1)
    # Subprocesses inherit an ignored signal, but not a handler. A terminal would stop a background group that uses it.
    for number in *WARNINGS, signal.SIGTTIN, signal.SIGTTOU:
        signal.signal(number, signal.SIG_IGN)
    for number in signal.SIGTERM, signal.SIGINT:
        signal.signal(number, _note_signal)
        signal.siginterrupt(number, False)  # compiled code may not expect EINTR
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _note_signal(number: int, frame: FrameType | None) -> None:
    _received.add(number)


def _kill_group_on_hangup(end: int, group: int) -> None:
    """Let the kernel kill a process group when the other end of an unused socket closes.

    This is signal-driven I/O with SIGKILL in place of SIGIO. Unlike a watching thread, it also works after SIGKILL.
    """
    fcntl.fcntl(end, fcntl.F_SETOWN, -group)
    fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def _before_fork() -> None:
    """Block SIGTERM in a child that forks. The new process would lose one that arrives before it drops the handler."""
    is_handled = signal.getsignal(signal.SIGTERM) is _note_signal
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]) if is_handled else None


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _begin_fork() -> None:
    _children.clear()
    while _tethers:
        os.close(_tethers.pop())
    if _forking.mask is not None:  # `multiprocessing` ends its workers by SIGTERM
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _after_fork()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_begin_fork)
