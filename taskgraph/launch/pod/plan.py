"""What the manifest tells each pod about its job."""

from __future__ import annotations

from collections.abc import Sequence

from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class PodPlan:
    """The job of a pod.

    Attributes
    ----------
    program
        The command of each rank.
    pods
        The number of pods that the first attempt waits for. More may come later.
    ranks
        The number of ranks in each pod. A pod cannot count its cores: it sees those of the node.
    grace_s
        The time from SIGTERM to SIGKILL.
    patience_s
        How long to wait for a missing pod although the job could go on without it.
    hang_timeout_s
        The seconds without a step after which the job is relaunched. With None, it never is.
    torch
        Whether ranks get the variables of torchrun.
    """

    program: Sequence[str]
    pods: int
    ranks: int
    grace_s: float
    patience_s: float = 0.0
    hang_timeout_s: float | None = None
    torch: bool = False
