"""Start MPI: exclude unused components, and open a communicator for the job that returns errors.

Components can be excluded only before MPI starts. Open MPI's ``btl/ofi`` sleeps for a second on machines without a fast
network; it is needed only for one-sided calls, which a job does not make. ``btl/tcp`` listens at all addresses of the
machine; ranks on one machine use shared memory instead.

A job uses collectives only at its start. After that the compiled transport sends point-to-point messages only.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Container, MutableMapping
from typing import TYPE_CHECKING

from taskgraph.config import Waiting
from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.mpi_settings import effective
from taskgraph.core.system.mpi_threads import UcxUse
from taskgraph.core.system.mpi_version import check, loaded
from taskgraph.core.system.network import BTL, exclude_uct, fast_devices
from taskgraph.core.system.processes import has_other_users
from taskgraph.core.system.survival import has_ulfm
from taskgraph.core.system.ulfm_settings import make_safe
from taskgraph.errors import UsageError

if TYPE_CHECKING:  # the supervisor uses this module too, and these would import MPI and NumPy there
    from mpi4py.MPI import Intracomm

    from taskgraph._native.channels.channel import EpochRunner
    from taskgraph.core.system.survivors import Survivors
    from taskgraph.core.system.transport import Handlers, Transport
    from taskgraph.core.tasks.codec import Codec

_WITHOUT = "^ofi,usnic"  # usnic: Open MPI's settings for fault tolerance exclude it, and this replaces them
_SEGMENT_BYTES = 32 << 20  # Open MPI makes two such files for each rank; if they do not fit, it needs TCP
_HEADER_TAG = 0  # of the transport's short messages


def exclude_unused_components(environ: MutableMapping[str, str]) -> bool:
    """Exclude unused components before Open MPI starts, unless the user or an administrator has set the components.

    Return True if this call has excluded TCP. Nothing is changed without ``OPAL_PREFIX``, which Open MPI from PyPI
    sets, or between machines with a fast network, which may need ``btl/ofi``.
    """
    ranks = environ.get("OMPI_COMM_WORLD_SIZE", "")
    alone = ranks.isdigit() and ranks == environ.get("OMPI_COMM_WORLD_LOCAL_SIZE")
    if "OPAL_PREFIX" not in environ or BTL in effective(environ) or (not alone and fast_devices()):
        return False
    environ[BTL] = excluded_components(int(ranks) if alone else None)
    return environ[BTL] != _WITHOUT


def excluded_components(ranks: int | None) -> str:
    """Return the value of Open MPI's parameter ``btl`` that excludes unused components.

    Parameters
    ----------
    ranks
        The number of ranks if all of them run on this machine; None if some run elsewhere.
    """
    return f"{_WITHOUT},tcp" if ranks is not None and _has_room(ranks) else _WITHOUT


def _has_room(ranks: int) -> bool:
    try:
        space = os.statvfs("/dev/shm")
    except OSError:
        return False
    return space.f_bavail * space.f_frsize >= ranks * _SEGMENT_BYTES


log = logging.getLogger(__name__)

SPIN_S = 1e-3
"""How long a rank with a core of its own polls without a pause, in seconds."""

DOZE_S = 4e-3
"""The time in seconds after which a wait sleeps between polls: for 1/64 of the time waited so far, at most 1 ms."""


def open_communicator(*, among: Survivors | None = None, needs_threads: bool = False) -> Intracomm:
    """Start MPI unless it is running, and return a communicator that only the job uses.

    Parameters
    ----------
    among
        The ranks of the previous job, if it may have lost some. None: all ranks take part.
    needs_threads
        Whether several threads will take turns to call MPI.

    Raises
    ------
    MpiMismatch
        mpi4py has loaded another MPI than the one that the extension was compiled for.
    UsageError
        mpi4py is configured not to start MPI, and the program has not started it.
    """
    without_tcp = exclude_unused_components(os.environ)
    too_late = without_tcp and _has_started()
    if not _has_started():
        _configure(needs_threads=needs_threads)
    check()  # this imports mpi4py.MPI
    from mpi4py import MPI

    if not MPI.Is_initialized():
        raise UsageError("mpi4py.rc.initialize is False and MPI is not started: call MPI.Init_thread() before start()")
    communicator = MPI.COMM_WORLD.Dup() if among is None else among.next_communicator()
    communicator.Set_errhandler(MPI.ERRORS_RETURN)
    if too_late and communicator.rank == 0 and has_other_users():
        log.warning(
            "MPI was started before the job, so its ranks listen for TCP connections, including those from other users "
            "of this machine: start the job with 'taskgraph run' or 'mpirun --mca btl ^tcp', or import mpi4py.MPI "
            "after start()"
        )
    return communicator


def _configure(*, needs_threads: bool) -> None:
    """Choose the settings that MPI reads when it starts. The thread level is mpi4py's: by default the highest."""
    import mpi4py

    if needs_threads:
        mpi4py.rc.thread_level = "multiple"  # mpi4py prefers MPI4PY_RC_THREAD_LEVEL to this
        if UcxUse.of(fast_devices(), os.environ).btl:
            exclude_uct(os.environ, effective(os.environ))
    if has_ulfm(os.environ):
        make_safe(os.environ)


def may_use_uct() -> bool:
    """Return whether the running MPI may send through ``btl/uct``."""
    return UcxUse.of(fast_devices(), os.environ).btl and _has_loaded_ucx()


def may_use_ucx() -> bool:
    """Return whether the running MPI may send through the tags of UCX, as ``pml/ucx`` does."""
    is_open_mpi = loaded().name == "Open MPI"  # any other MPI loads UCX only to use it
    return (not is_open_mpi or UcxUse.of(fast_devices(), os.environ).pml) and _has_loaded_ucx()


def discard_late_messages(communicator: Intracomm) -> None:
    """Receive the farewells of ranks that have left a job after this one. UCX would warn of each in MPI_Finalize."""
    from mpi4py import MPI

    status = MPI.Status()
    while (message := communicator.Improbe(MPI.ANY_SOURCE, _HEADER_TAG, status)) is not None:
        message.Recv(bytearray(status.count))


def _has_loaded_ucx() -> bool:
    return bool(memory_maps("/libuct"))


def _thread_obstacle() -> str | None:
    """Return why the network of the running MPI is not safe for a second thread, or None."""
    from mpi4py import MPI

    if MPI.Query_thread() < MPI.THREAD_SERIALIZED and may_use_ucx():
        level = "single" if MPI.Query_thread() == MPI.THREAD_SINGLE else "funneled"
        return f"UCX is not safe for that at the thread level '{level}': start MPI at the level 'multiple'"
    use = UcxUse.of(fast_devices(), os.environ)
    obstacle = use.obstacle(loaded(), is_multiple=MPI.Query_thread() == MPI.THREAD_MULTIPLE)
    return obstacle if obstacle and _has_loaded_ucx() else None


def require_threads() -> None:
    """Raise UsageError if the network of the running MPI may corrupt the messages of a second thread."""
    if (obstacle := _thread_obstacle()) is not None:
        raise UsageError(f"the tasks of tg.run call MPI from their own threads, and {obstacle}")


def _has_started() -> bool:
    module = sys.modules.get("mpi4py.MPI")
    return module is not None and bool(module.Is_initialized())


def open_transport(
    communicator: Intracomm,
    word: memoryview,
    waiting: Waiting,
    ranks_here: int,
    neighbors: Container[int],
    runner: EpochRunner,
    codec: Codec,
    handlers: Handlers,
) -> Transport:
    """Connect this rank to the others.

    Parameters
    ----------
    word
        The abort word, a signed integer of 8 bytes.
    ranks_here
        Number of ranks on this machine. With ``waiting="auto"`` ranks spin only if there are at least as many cores.
    neighbors
        The ranks of this host, which may be a simulated one.
    """
    from mpi4py import MPI

    from taskgraph._native.transport.mpi_transport import MpiTransport

    spins = waiting == "spin" or (waiting == "auto" and ranks_here <= (os.cpu_count() or 1))
    address, spin_s = MPI._addressof(communicator), SPIN_S if spins else 0.0
    # A processor may call MPI itself, also in compiled code that we cannot see, while the progress thread polls.
    allows_thread = MPI.Query_thread() == MPI.THREAD_MULTIPLE and _thread_obstacle() is None
    return MpiTransport(address, word, runner, codec, handlers, neighbors, spin_s, DOZE_S, allows_thread=allows_thread)
