"""How a launch survives the death of a rank: the rule that chooses, and what a rank's environment says of the choice.

``taskgraph run`` applies the rule before it starts the launcher. Under plain ``mpirun`` each rank applies it, during
``import taskgraph``.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

from taskgraph.core.system.network import Device, ForcedTransport
from taskgraph.data_classes import NamedTuple

ULFM = "OMPI_MCA_mpi_ft_enable"
"""``mpirun --with-ft ulfm`` sets it in each rank. Under plain ``mpirun`` taskgraph sets it, for the waiters."""

OVER_UCX = "TG_OVER_UCX"
"""``taskgraph run`` sets it to `ASKED` for its ranks. A rank whose UCX tolerates dead peers sets it to 1."""
ASKED = "asked"

UCX_ADVICE = "To recover in place on this network, set TASKGRAPH_UCX_RECOVERY=1 once 'taskgraph doctor' recommends it"


class Survival(Enum):
    """What lets the other ranks go on."""

    NONE = "none"
    """A death ends the launch. Only ``taskgraph run`` starts another."""
    ULFM = "ulfm"
    """Open MPI's fault tolerance, over shared memory and TCP. MPI calls that need a dead rank fail."""
    UCX = "ucx"
    """Waiters hide a death from the launcher, and UCX tolerates it (`ucx`). Open MPI itself knows of no death."""


class SurvivalChoice(NamedTuple):
    """The result of `choose`."""

    survival: Survival
    why_not_ulfm: str = ""
    suits_ucx: bool = False
    """Whether `Survival.UCX` is possible, as far as can be told before MPI starts."""


def choose(
    forced: ForcedTransport | None, device: Device | None, *, wants_ucx: bool, version: str = "5"
) -> SurvivalChoice:
    """Return how the ranks of Open MPI survive, if they are to keep their network.

    Parameters
    ----------
    forced
        The setting that selects another transport than ULFM's (`network.forced_transport`).
    device
        The fast network between the hosts, if there are several.
    wants_ucx
        Whether the user has set the option ``ucx_recovery``.
    version
        The version of Open MPI. ``libucx_recovery.so`` knows the libraries of version 5 only.
    """
    # ULFM restricts Open MPI to the PML ob1, and so rules out UCX and the MTLs that fast networks use.
    # https://github.com/open-mpi/ompi/blob/v5.0.10/contrib/amca-param-sets/ft-mpi
    if forced is not None:
        why, suits_ucx = f"ULFM does not work with {forced.setting}", forced.is_ucx
    elif device is not None:
        why, suits_ucx = f"with ULFM its messages would use TCP instead of {device}", device.suits_ucx
    else:
        return SurvivalChoice(Survival.ULFM)
    if suits_ucx and version.partition(".")[0] != "5":
        why, suits_ucx = f"{why}, and ucx_recovery needs Open MPI 5", False
    return SurvivalChoice(Survival.UCX if wants_ucx and suits_ucx else Survival.NONE, why, suits_ucx)


def survival_in(environ: Mapping[str, str]) -> Survival:
    """Return how the rank that has an environment survives the death of another."""
    if environ.get(ULFM, "").lower() in ("1", "true", "yes", "on"):
        return Survival.ULFM
    return Survival.UCX if environ.get(OVER_UCX) == "1" else Survival.NONE


def survives(environ: Mapping[str, str]) -> bool:
    """Return whether the other ranks keep running when one dies."""
    return survival_in(environ) is not Survival.NONE


def has_ulfm(environ: Mapping[str, str]) -> bool:
    """Return whether Open MPI's own fault tolerance is on."""
    return survival_in(environ) is Survival.ULFM


def is_over_ucx(environ: Mapping[str, str]) -> bool:
    """Return whether UCX tolerates dead peers."""
    return survival_in(environ) is Survival.UCX
