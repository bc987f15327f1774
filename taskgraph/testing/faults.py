"""Inject failures: ``Job(..., faults=[kill_at(rank=3, epoch=5)])``, or ``TASKGRAPH_FAULTS`` for any driver.

Each function returns a fault; ``str(fault)`` is what the environment variable takes. A fault hits once per job, in a
named phase of the work: ``compute``, ``send``, ``snapshot``, ``replicate``, ``commit`` or ``recovery``. It can also
name one point of a phase, such as ``send.middle``; `taskgraph.trace` has the list.
"""

from __future__ import annotations

from taskgraph.core.protocol.faults import Draw, Fault
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank


def kill_at(
    rank: Rank,
    epoch: Epoch | None = None,
    phase: str = "compute",
    *,
    step: int | None = None,
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Kill a rank with SIGKILL.

    Parameters
    ----------
    rank
        The rank to kill.
    The epoch in which to kill it, in a graph program. For the phase ``recovery``, the fault fires in the first recovery
    in this epoch or a later one.
        The epoch to kill it in, in a graph program. For phase ``recovery``: the first recovery in this epoch or a later
        one.
    phase
        One of ``taskgraph.trace.PHASES``, or a point of one.
    step
        The step to kill it in, in a loop program.
    nth
        Fire when the rank reaches this point for the nth time in the epoch, counted from 1.
    or_later
        Fire in a later epoch if the rank does not reach the point in this one.
    """
    return Fault(action="kill", rank=rank, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later)


def stop_at(
    rank: Rank,
    epoch: Epoch | None = None,
    phase: str = "compute",
    *,
    step: int | None = None,
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Stop a rank with SIGSTOP. The other ranks declare it dead after a while. Parameters as for `kill_at`."""
    return Fault(action="stop", rank=rank, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later)


def exit_at(
    rank: Rank,
    epoch: Epoch | None = None,
    phase: str = "compute",
    *,
    step: int | None = None,
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Make a rank call ``os._exit(3)``. Parameters as for `kill_at`."""
    return Fault(action="exit", rank=rank, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later)


def raise_at(
    rank: Rank,
    epoch: Epoch | None = None,
    phase: str = "compute",
    *,
    step: int | None = None,
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Raise an exception as if user code had raised it. This ends the job. Parameters as for `kill_at`."""
    return Fault(action="raise", rank=rank, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later)


def kill_host(
    host: int | None = None,
    *,
    rank: Rank | None = None,
    epoch: Epoch | None = None,
    step: int | None = None,
    phase: str = "compute",
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Kill all ranks of a host and its keeper at the same moment. Other parameters as for `kill_at`.

    Parameters
    ----------
    host
        The number of the host. Hosts are numbered in the order of their lowest ranks. The fault fires when the first
        rank of the host reaches the point.
    rank
        Names the host by one of its ranks, instead of `host`. The fault fires when this rank reaches the point.
    """
    return Fault(
        action="kill-host", rank=rank, host=host, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later
    )


def kill_keeper(
    host: int | None = None,
    *,
    rank: Rank | None = None,
    epoch: Epoch | None = None,
    step: int | None = None,
    phase: str = "compute",
    nth: int = 1,
    or_later: bool = False,
) -> Fault:
    """Kill the keeper of a host, but none of its ranks. Parameters as for `kill_host`."""
    return Fault(
        action="kill-keeper", rank=rank, host=host, epoch=_when(epoch, step), phase=phase, nth=nth, or_later=or_later
    )


def by_seed(seed: int, kills: int = 1, *, hosts: bool = False, epochs: int | None = None) -> Draw:
    """Kill random ranks at random points of the job. The seed determines them.

    Parameters
    ----------
    seed
        The seed of the random choice.
    kills
        Number of kills.
    hosts
        If True, a kill may hit a whole host.
    epochs
        Kill only in the first `epochs` epochs. By default, any epoch may be chosen.
    """
    return Draw(seed, kills, hosts, epochs)


def _when(epoch: Epoch | None, step: int | None) -> Epoch:
    number = step if epoch is None else epoch
    if number is None or (epoch is not None and step is not None):
        raise UsageError(
            f"epoch={epoch}, step={step}: pass the epoch of a graph program, or the step of a loop program"
        )
    return number
