"""The reasons why a rank cannot have a waiter.

The user has not asked for a fork, so it must not change what the program does. Where it might, the rank runs without a
waiter, and the job warns that it will not survive a death.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from taskgraph.config import from_environment, variable_of
from taskgraph.core.system.driver_source import may_set_flag, shows_steps, shows_tasks
from taskgraph.core.system.launcher import Obstacle
from taskgraph.core.system.mpi_files import pmix_library
from taskgraph.core.system.mpi_settings import ULFM_SETTINGS, effective
from taskgraph.core.system.network import fast_devices, forced_in_rank, lost_to_ulfm
from taskgraph.core.system.processes import Condition, Process, read_stat
from taskgraph.core.system.survival import ULFM, Survival, SurvivalChoice, choose, has_ulfm


def _too_late(what: str) -> Obstacle:
    return Obstacle(f"{what} before 'import taskgraph'", "import taskgraph first")


THREAD = _too_late("a thread was started")
# --with-ft is no way out: a shell exits with 137 when its child is killed, and mpirun then returns that.
WRAPPER = Obstacle("mpirun starts Python through another program", "make that program exec Python", False)
_DISPENSABLE_THREADS = ("jemalloc_bg_thd",)
"""jemalloc, which pyarrow and so pandas load, frees memory in this thread. It keeps working without it after a fork."""
_TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)


def survival_of(environ: Mapping[str, str], program: Sequence[str]) -> Survival | Obstacle:
    """Return how the ranks of a command can survive with waiters, or why not. All ranks should get the same answer."""
    if from_environment("waiter", environ) == 0:
        return Obstacle(f"{variable_of('waiter')} is off")
    if ULFM in environ and not has_ulfm(environ):
        return Obstacle("mpi_ft_enable is off", "remove that setting", False)
    if environ.get("OMPI_NUM_APP_CTX", "1") != "1":
        return Obstacle("mpirun has started several programs", "pass --with-ft ulfm to mpirun", False)
    if shows_steps(program):
        return Obstacle("its driver appears to use only tg.steps")

    choice = _choose(environ, wants_ucx=False)
    if choice.suits_ucx and ULFM not in environ and may_set_flag(program, "ucx_recovery", environ):
        choice = _choose(environ, wants_ucx=True)
    if choice.survival is Survival.NONE:
        return of_network(environ)
    if is_mpi_started():
        return _too_late("MPI was started")._replace(allows_ulfm=choice.survival is Survival.ULFM)
    return choice.survival


def of_network(environ: Mapping[str, str]) -> Obstacle:
    """Return the obstacle of a rank that keeps its network, and does not survive over UCX."""
    choice = _choose(environ, wants_ucx=False)
    return Obstacle(choice.why_not_ulfm, allows_ulfm=False, allows_ucx=choice.suits_ucx)


def _choose(environ: Mapping[str, str], *, wants_ucx: bool) -> SurvivalChoice:
    is_on_one_machine = environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") == environ["OMPI_COMM_WORLD_SIZE"]
    device = None if is_on_one_machine else lost_to_ulfm(effective(environ))
    return choose(forced_in_rank(environ), device, wants_ucx=wants_ucx, version=environ.get("OMPI_VERSION", "5"))


def may_start_with_ulfm(program: Sequence[str]) -> bool:
    """Return whether ULFM may be on before a job has asked for it, in case the program starts MPI itself.

    A program with `taskgraph.steps` gains nothing from it, and has to keep its transport. Without a fast network that
    is the same either way.
    """
    return not fast_devices() or shows_tasks(program)


def is_mpi_started() -> bool:
    """Return whether this process has initialized MPI."""
    return (mpi := sys.modules.get("mpi4py.MPI")) is not None and mpi.Is_initialized()


def outlives_ranks(launcher: Process) -> bool:
    """Return whether a launcher was given ``--with-ft``.

    The environment of a rank does not show it. ``--mca mpi_ft_enable 1`` also turns ULFM on in the ranks, but leaves a
    launcher that ends the job at the first death.
    """
    return any(word.partition("=")[0] == "--with-ft" for word in _read(f"/proc/{launcher.pid}/cmdline").split("\0"))


def pmix_of(launcher: Process) -> str | None:
    """Return the path of a launcher's PMIx library. None if it has none, or if its Open MPI shows no ULFM.

    A machine may have several copies of PMIx, and the one that the launcher has loaded is sure to be compatible.
    """
    with suppress(OSError):
        program = Path(f"/proc/{launcher.pid}/exe").readlink()
        places = [*program.parents, *Path(os.environ.get("OMPI_LIBDIR_LOC", "/")).parents]
        if any((place / ULFM_SETTINGS).exists() for place in places):
            return pmix_library(launcher)
    return None


def obstacle_to_fork() -> Obstacle | None:
    """Return what this process has that a child would not inherit, or None. See also `has_other_threads`."""
    # A forked child has only the calling thread, and inherits neither timers nor POSIX record locks. It also cannot
    # wait for processes that were started earlier, since those remain children of the waiter.
    # https://man7.org/linux/man-pages/man2/fork.2.html
    if threading.active_count() > 1:
        return THREAD
    if any(signal.getitimer(timer)[0] for timer in _TIMERS) or _read("/proc/self/timers"):
        return _too_late("a timer was set")
    if _has_children():
        return _too_late("a process was started")
    if any(" POSIX " in _read(f"/proc/self/fdinfo/{descriptor}") for descriptor in os.listdir("/proc/self/fd")):
        return _too_late("a file was locked")
    return None


def has_other_threads() -> bool:
    """Return whether this process has a thread that a child would miss.

    Call this just after a fork. A library that is prepared for forks, such as NumPy's OpenBLAS, has stopped its threads
    by then. Checking before the fork would mistake these for an obstacle.
    """
    threads = [read_stat(int(thread)) for thread in os.listdir("/proc/self/task")]
    living = [thread for thread in threads if thread is not None and thread.condition is not Condition.GONE]
    return sum(thread.name not in _DISPENSABLE_THREADS for thread in living) > 1


def _has_children() -> bool:
    try:
        # WNOWAIT leaves the status of a finished child for the program to collect.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _read(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
