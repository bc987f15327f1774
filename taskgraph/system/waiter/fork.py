"""Split the process that ``mpirun`` has started into a waiter and a rank, and tell the waiter how far the rank is."""

from __future__ import annotations

import ctypes
import mmap
import os
import random
import signal
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from taskgraph.config import variable_of
from taskgraph.errors import UsageError
from taskgraph.system.launcher import ULFM, Obstacle, launchers, survives
from taskgraph.system.memory_file import memory_file
from taskgraph.system.processes import Process, signal_at_death_of_parent
from taskgraph.system.waiter import obstacles
from taskgraph.system.waiter.stage import Stage

PROGRAM = os.path.join(os.path.dirname(os.path.abspath(__file__)), "__main__.py")


@dataclass(slots=True)
class _Outcome:
    """What has come of `fork_waiter`."""

    is_wanted: bool = False
    has_option: bool = False
    obstacle: Obstacle | None = None
    stage: mmap.mmap | None = None
    after_job: Stage = Stage.OUTSIDE
    launcher: int | None = None


_outcome = _Outcome()


class WaiterReport(NamedTuple):
    """What a rank tells the others at the start of a job.

    Attributes
    ----------
    has_option
        Whether it has seen ``--with-ft`` among the arguments of its launcher. A daemon on another host has none.
    """

    has_ulfm: bool
    has_option: bool
    obstacle: Obstacle | None


def fork_waiter() -> None:
    """Give this rank of Open MPI 5 a waiter if it may need one and can have one. Then only the child returns."""
    environ = os.environ
    if environ.get("OMPI_COMM_WORLD_SIZE", "1") == "1" or variable_of("supervised") in environ:
        return
    above = launchers(Process.current())
    _outcome.has_option = survives(environ) and any(map(obstacles.outlives_ranks, above))
    if _outcome.has_option:
        return
    _outcome.is_wanted = True
    try:
        _outcome.obstacle = obstacles.obstacle_to_ulfm(environ, _program()) or _fork_with_ulfm(above)
    except (OSError, UsageError) as error:
        _outcome.obstacle = Obstacle(f"the process that monitors a rank cannot start ({error})")


def need_ulfm() -> None:
    """Turn ULFM on for a job that recovers in place, if `fork_waiter` has left that open."""
    if _outcome.is_wanted and _outcome.obstacle is None and not survives(os.environ):
        if obstacles.is_mpi_started():
            _outcome.obstacle = Obstacle("MPI was started before the job, on a machine with a fast network")
        else:
            os.environ[ULFM] = "1"


def report() -> WaiterReport:
    """Return what the other ranks have to know of this one."""
    return WaiterReport(survives(os.environ), _outcome.has_option, _outcome.obstacle)


def agree(reports: Sequence[WaiterReport]) -> Obstacle | None:
    """Take in the reports of all ranks. Return why the first one that needs a waiter has none, or None."""
    if any(one.has_option for one in reports):
        _outcome.has_option, _outcome.obstacle = True, None
        return None
    _outcome.obstacle = next((one.obstacle for one in reports if one.obstacle is not None), None)
    if survives(os.environ) and not all(one.has_ulfm for one in reports):
        # MPI_Finalize would wait forever for the ranks without ULFM, and Open MPI has no public way to turn it off.
        ctypes.c_bool.in_dll(ctypes.CDLL(sys.modules["mpi4py.MPI"].__file__), "ompi_ftmpi_enabled").value = False
        del os.environ[ULFM]
    return _outcome.obstacle


def is_plain_launch() -> bool:
    """Return whether the launcher is Open MPI 5 without ``--with-ft``, under which the job depends on waiters."""
    return _outcome.is_wanted and not _outcome.has_option


def is_in_charge() -> bool:
    """Return whether the waiters decide which deaths end the launch."""
    return is_plain_launch() and _outcome.obstacle is None


def outlives_ranks() -> bool:
    """Return whether the launcher, as far as this rank knows, lets the job go on after a death."""
    return survives(os.environ) and _outcome.obstacle is None


def parent_of_ranks() -> int:
    """Return the pid of the process that has started this rank and the others of its host, past the waiter."""
    return _outcome.launcher or os.getppid()


def enter_job() -> None:
    """Tell the waiter that the job can go on without this rank from now on."""
    if _outcome.obstacle is None:
        _tell(Stage.IN_JOB)


def leave_job() -> None:
    """Tell the waiter that a death of this rank is a failure again."""
    _tell(_outcome.after_job)


def leave_finalize_to_waiter() -> None:
    """Tell the waiter that this rank will exit without ``MPI_Finalize``, also after further jobs."""
    _outcome.after_job = Stage.WITHOUT_MPI
    leave_job()


def excuse(status: int) -> None:
    """Tell the waiter to hide an exit with this status from the launcher, in place of the last such status."""
    if _outcome.stage is not None:
        _outcome.stage[1] = status


def _tell(stage: Stage) -> None:
    if _outcome.stage is not None:
        _outcome.stage[0] = stage


def _program() -> list[str]:
    driver = getattr(sys.modules.get("__main__"), "__file__", None)  # with -m, its package is imported without one
    return sys.orig_argv if driver is None else ["python", driver]


def _fork_with_ulfm(above: Sequence[Process]) -> Obstacle | None:
    """Turn ULFM on unless that has to wait for a job, and fork. Return the obstacle, or None in the child."""
    if not above or (library := obstacles.pmix_of(above[0])) is None:
        return Obstacle("its launcher is not that of an Open MPI with ULFM", allows_ulfm=False)
    if obstacles.may_start_with_ulfm(_program()):
        os.environ[ULFM] = "1"  # whatever follows: that may differ between ranks, and their MPI must not
    if above[0].pid != os.getppid():
        return obstacles.WRAPPER
    return obstacles.obstacle_to_fork() or _fork(above[0].pid, library)


def _fork(launcher: int, library: str) -> Obstacle | None:
    """Become the waiter of a child, in which None is returned. If that is unsafe, end the child and return why."""
    waiter, generator = os.getpid(), random.getstate()
    is_decided, undecided = os.pipe()  # the exec closes it
    with (
        open(memory_file("taskgraph-stage"), "r+b", buffering=0) as stage,
        open(is_decided, "rb", buffering=0) as decision,
        open(undecided, "wb", buffering=0) as pending,
        _signals_held(),
    ):
        stage.write(bytes([Stage.OUTSIDE, 0]))
        with warnings.catch_warnings(action="ignore"):  # of threads, which are looked for below
            rank = os.fork()
        if rank:
            return _become_waiter(rank, launcher, stage.fileno(), library)
        signal_at_death_of_parent(signal.SIGKILL)
        pending.close()
        decision.read()
        if os.getppid() != waiter:
            os._exit(1)
        random.setstate(generator)  # Python seeds it anew in a child
        _outcome.stage, _outcome.launcher = mmap.mmap(stage.fileno(), 2), launcher
    return None


def _become_waiter(rank: int, launcher: int, stage_file: int, library: str) -> Obstacle:
    """Replace this process with a small one. If it returns or raises, the child has not run, and is gone."""
    try:
        if not obstacles.has_other_threads():
            os.set_inheritable(stage_file, True)
            signal_at_death_of_parent(signal.SIGCHLD)
            arguments = [PROGRAM, str(rank), str(launcher), str(stage_file), library]
            os.execv(sys.executable, [sys.executable, "-I", "-S", *arguments])
        return obstacles.THREAD
    finally:
        signal_at_death_of_parent(0)
        os.kill(rank, signal.SIGKILL)
        os.waitpid(rank, 0)


@contextmanager
def _signals_held() -> Iterator[None]:
    """Block all signals, as the waiter needs, and let no child vanish without a status."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if ignores_children := signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        yield
    finally:
        if ignores_children:
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
