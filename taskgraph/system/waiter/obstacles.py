"""Why a rank can have no waiter."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from taskgraph.config import from_environment, variable_of
from taskgraph.system.driver_source import shows_graph
from taskgraph.system.launcher import Obstacle
from taskgraph.system.mpi_files import mapped_files
from taskgraph.system.network import fast_devices, forced_transport, lost_to_ulfm
from taskgraph.system.processes import Condition, Process, read_stat

THREAD = Obstacle("a thread was started before 'import taskgraph'")
_TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
_ULFM_SETTINGS = "share/openmpi/amca-param-sets/ft-mpi"  # a build without ULFM lacks this file


def obstacle_to_ulfm(environ: Mapping[str, str], program: Sequence[str]) -> Obstacle | None:
    """Return why the ranks of a command shall not turn ULFM on, or None. All ranks have to agree on that."""
    if from_environment("waiter", environ) == 0:
        return Obstacle(f"{variable_of('waiter')} is off")
    if environ.get("OMPI_NUM_APP_CTX", "1") != "1":
        return Obstacle("mpirun has started several programs")
    if not shows_graph(program):
        return Obstacle("the source of its driver does not show that it is a graph")
    if (mpi := sys.modules.get("mpi4py.MPI")) is not None and mpi.Is_initialized():
        return Obstacle("MPI was started before 'import taskgraph'")
    if (setting := forced_transport((), environ)) is not None:
        return Obstacle(f"ULFM does not work with {setting}", allows_ulfm=False)
    is_on_one_machine = environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") == environ["OMPI_COMM_WORLD_SIZE"]
    if not is_on_one_machine and (device := lost_to_ulfm(fast_devices(), None)) is not None:
        return Obstacle(f"with ULFM its messages would take TCP in place of {device}", allows_ulfm=False)
    return None


def pmix_of(launcher: Process) -> str | None:
    """Return the path of a launcher's PMIx library. None if it has none, or if its Open MPI shows no ULFM."""
    with suppress(OSError):
        program = Path(f"/proc/{launcher.pid}/exe").readlink()
        places = [*program.parents, *Path(os.environ.get("OMPI_LIBDIR_LOC", "/")).parents]
        if any((place / _ULFM_SETTINGS).exists() for place in places):
            return next((path for path in mapped_files(launcher) if Path(path).name.startswith("libpmix")), None)
    return None


def obstacle_to_fork() -> Obstacle | None:
    """Return what this process has that a child would not inherit, or None. See also `has_other_threads`."""
    if threading.active_count() > 1:
        return THREAD
    if any(signal.getitimer(timer)[0] for timer in _TIMERS) or _read("/proc/self/timers"):
        return Obstacle("a timer was set before 'import taskgraph'")
    if _has_children():
        return Obstacle("a process was started before 'import taskgraph'")
    if any(" POSIX " in _read(f"/proc/self/fdinfo/{descriptor}") for descriptor in os.listdir("/proc/self/fd")):
        return Obstacle("a file was locked before 'import taskgraph'")
    return None


def has_other_threads() -> bool:
    """Return whether this process has several threads.

    Ask just after a fork. A library that is prepared for one, such as NumPy's OpenBLAS, has ended its threads then.
    """
    threads = [read_stat(int(thread)) for thread in os.listdir("/proc/self/task")]
    return sum(thread is not None and thread.condition is not Condition.GONE for thread in threads) > 1


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _read(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
