"""What ranks tell about themselves. A host merges the statuses of its ranks, and the recorder those of the hosts."""

from __future__ import annotations

from collections.abc import Sequence

from taskgraph.core.record import bounds, curves
from taskgraph.core.record.model import Channel, Curve, Event, RankRecord, TaskTime, Variable
from taskgraph.data_classes import dataclass
from taskgraph.ids import Generation

_MAX_REASONS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The status of some ranks. They do not fill in their tasks: the recorder has these from the decision.

    Attributes
    ----------
    generation
        The one that `variables`, `channels`, `task_times` and `curves` belong to. Tasks have moved since earlier ones.
    checkpoints, checkpoint_failure
        The last checkpoints that the root has completed, and the one that it has given up since.
    boundary
        The longest boundary so far.
    gaps, doubts
        Why the job is not protected, and the variables that possibly are not.
    """

    generation: Generation = 0
    ranks: tuple[RankRecord, ...] = ()
    variables: tuple[Variable, ...] = ()
    channels: tuple[Channel, ...] = ()
    task_times: tuple[TaskTime, ...] = ()
    curves: tuple[Curve, ...] = ()
    checkpoints: tuple[Event, ...] = ()
    checkpoint_failure: Event | None = None
    boundary: Event | None = None
    gaps: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()


def merge(statuses: Sequence[Status]) -> Status:
    """Return one status for the ranks of several."""
    generation = max((one.generation for one in statuses), default=0)
    current = [one for one in statuses if one.generation == generation]
    return Status(
        generation=generation,
        ranks=tuple(rank for one in statuses for rank in one.ranks),
        variables=bounds.largest(variable for one in current for variable in one.variables),
        channels=bounds.first_channels(channel for one in current for channel in one.channels),
        task_times=bounds.slowest(time for one in current for time in one.task_times),
        curves=curves.averaged(curve for one in current for curve in one.curves),
        checkpoints=tuple(event for one in statuses for event in one.checkpoints),
        checkpoint_failure=next(filter(None, (one.checkpoint_failure for one in current)), None),
        boundary=max((one.boundary for one in statuses if one.boundary), key=lambda one: one.cost_s, default=None),
        gaps=tuple(dict.fromkeys(text for one in current for text in one.gaps))[:_MAX_REASONS],
        doubts=tuple(dict.fromkeys(name for one in statuses for name in one.doubts))[:_MAX_REASONS],
    )
