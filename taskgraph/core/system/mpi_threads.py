"""Decide whether a second thread may call MPI.

A graph's progress thread needs ``MPI_THREAD_MULTIPLE``, since a processor may call MPI at the same time. The tasks of
``tg.run`` take turns, so ``MPI_THREAD_SERIALIZED`` should do for them. But Open MPI may tell UCX that there is a single
thread, and UCX then omits the flush of its stores to the device that a change of threads needs:

- ``pml/ucx`` does so at that level before Open MPI 4.1.7 and 5.0.4 (https://github.com/open-mpi/ompi/pull/12577).
- ``btl/uct`` does so at every level and in every release.

A graph then does without its progress thread. The tasks of ``tg.run`` are threads, so it has to avoid these cases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from taskgraph.core.system.launcher import is_lone_rank
from taskgraph.core.system.mpi_settings import effective, selects
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.network import OF_UCT, UCT_DOMAINS, Device, forced_transport
from taskgraph.core.system.survival import has_ulfm
from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True)
class UcxUse:
    """The components through which Open MPI may reach UCX, if it was built with them."""

    pml: bool = False
    btl: bool = False

    @classmethod
    def of(cls, devices: Sequence[Device], environ: Mapping[str, str]) -> UcxUse:
        """Return what Open MPI would choose for a rank with these fast devices and variables."""
        environ = effective(environ)
        is_local = environ.get("OMPI_COMM_WORLD_LOCAL_SIZE", "") == environ.get("OMPI_COMM_WORLD_SIZE")
        is_local = is_local or is_lone_rank(environ)
        if not has_ulfm(environ) and selects(environ.get("OMPI_MCA_pml", ""), "ucx"):
            return cls(pml=bool(devices) or forced_transport(environ, devices, is_local=is_local) is not None)
        has_domain = UCT_DOMAINS in environ or any(device.name in OF_UCT for device in devices)
        return cls(btl=has_domain and not is_local and selects(environ.get("OMPI_MCA_btl", ""), "uct"))

    def obstacle(self, mpi: Mpi, *, is_multiple: bool) -> str | None:
        """Return why a second thread must not call MPI, and the way out. None: it may.

        Parameters
        ----------
        is_multiple
            Whether MPI runs at the level ``MPI_THREAD_MULTIPLE``.
        """
        if mpi.name != "Open MPI":
            return None
        if self.btl:
            return "btl/uct is not safe for that: use 'taskgraph run --no-ulfm', or '--mca btl ^uct' for TCP"
        version = tuple(map(int, re.findall(r"\d+", mpi.version)[:3]))
        if self.pml and not is_multiple and (version < (4, 1, 7) or (5,) <= version < (5, 0, 4)):
            return (
                f"{mpi} over UCX is safe for that only with MPI_THREAD_MULTIPLE: set MPI4PY_RC_THREAD_LEVEL=multiple, "
                "or use Open MPI 4.1.7, 5.0.4 or later"
            )
        return None
