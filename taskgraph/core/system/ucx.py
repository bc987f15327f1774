"""Let UCX tolerate dead peers, through ``libucx_recovery.so``. Its sources in ``_native/ucx`` explain how.

Open MPI knows of no death in this mode. The library keeps the list of dead ranks in its place, from the events of the
waiters and from the tombstones that the sidecar reads.
"""

from __future__ import annotations

import ctypes
import os
import sys
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from taskgraph.core.system.mpi_files import pmix_library
from taskgraph.core.system.mpi_settings import MCA, described, effective
from taskgraph.core.system.survival import OVER_UCX
from taskgraph.core.system.waiter.pmix import PmixClient

if TYPE_CHECKING:
    from mpi4py.MPI import Comm

LIBRARY = Path(__file__).resolve().parents[2] / "_native" / "libucx_recovery.so"

_SETTINGS = {
    # UCX uses a transport in this mode only if that claims to support it. Without these two, the ranks of one machine
    # would talk through the network card.
    "UCX_MM_ERROR_HANDLING": "y",
    # This claims that a rank can withdraw memory which another may read. We keep the memory of a failed send instead.
    "UCX_CMA_MEMORY_INVALIDATE": "y",
    "UCX_WARN_UNUSED_ENV_VARS": "n",  # a container, or UCX_TLS, may rule those transports out
    # These libraries run collectives over endpoints of their own, which would wait for a dead rank.
    "OMPI_MCA_coll_hcoll_enable": "0",
    "OMPI_MCA_coll_ucc_enable": "0",
}
_added: list[str] = []


@cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(str(LIBRARY), ctypes.RTLD_GLOBAL)


def _integer(name: str) -> ctypes.c_int:
    return ctypes.c_int.in_dll(_library(), name)


def turn_on() -> None:
    """Have the MPI that this process is about to start tolerate dead peers. The user's own settings win."""
    _integer("tg_is_wanted").value = True
    _added.extend(_SETTINGS.keys() - os.environ.keys())
    os.environ.update({variable: _SETTINGS[variable] for variable in _added}, **{OVER_UCX: "1"})


def turn_off(*, is_mpi_started: bool) -> None:
    """Undo `turn_on`. Once MPI runs, all endpoints have to keep their mode: both ends need the same one."""
    _integer("tg_is_wanted").value = is_mpi_started
    while _added:
        os.environ.pop(_added.pop(), None)
    del os.environ[OVER_UCX]


def problem() -> str | None:
    """Return why the running MPI does not tolerate a dead peer after all, or None."""
    if not ctypes.c_void_p.in_dll(_library(), "tg_worker").value:
        return "Open MPI does not use UCX here, or was loaded before 'import taskgraph'"
    if _integer("tg_fragile_endpoints").value:
        return "some of its connections through UCX cannot tolerate a dead peer"
    if not _integer("tg_has_registration_cache").value:
        return (
            "ucx_recovery needs UCX's registration cache, which is off (look for UCX_RCACHE_ENABLE or UCX_MEM_EVENTS "
            "in the environment and in ucx.conf)"
        )
    for name in ("coll_hcoll_enable", "coll_ucc_enable"):
        if (settings := effective(os.environ)).get(MCA + name, "0") != "0":
            return f"ucx_recovery does not work with {described(name, settings)}, whose collectives wait for dead ranks"
    if not hasattr(ctypes.CDLL(sys.modules["mpi4py.MPI"].__file__), "ompi_comm_print_cid"):
        return "ucx_recovery does not support this build of Open MPI"
    return None


@cache
def follow_deaths(waiter: int) -> None:
    """Have the library hear from the waiters of all ranks. MPI must be running, and no rank in a job yet."""
    _integer("tg_waiter").value = waiter
    with closing(PmixClient(pmix_library() or "libpmix.so.2")) as client:
        client.listen_for_deaths(_library().tg_on_death)


def exempt(job: Comm, ending: Comm) -> None:
    """Name the two communicators of a job. Unlike the program, it may wait for a rank that is dead."""
    from mpi4py import MPI

    contexts = [_library().tg_context_of(ctypes.c_void_p(MPI._handleof(one))) for one in (job, ending)]
    (ctypes.c_int * 2).in_dll(_library(), "tg_own_contexts")[:] = contexts


def note_death(world_rank: int) -> None:
    """Add a rank to the list. Any thread may call this."""
    _library().tg_note_death(world_rank)


def has_deaths() -> bool:
    """Return whether the list has any rank."""
    return bool(_integer("tg_has_deaths").value)


def is_dead(world_rank: int) -> bool:
    """Return whether a rank is on the list."""
    return bool((ctypes.c_byte * (world_rank + 1)).in_dll(_library(), "tg_is_dead")[world_rank])
