"""Keep a record flat: it grows with the number of ranks, and not with time, steps, tasks or failures."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from taskgraph.core.record.model import Channel, Event, Point, TaskTime, Variable

POINTS = 512
NEWEST_POINTS = 64
"""The number of newest points that are never thinned out, because the recent speed is computed from them."""
EVENTS = 128
"""The number of events of each kind."""
VARIABLES = 20
GRAPH_TASKS = 256
CHANNELS = 2048
TIMED_TASKS = 256
CURVES, CURVE_POINTS = 16, 128
TEXT = 200
"""The length of a text from the program, in characters."""


def with_point(history: tuple[Point, ...], point: Point) -> tuple[Point, ...]:
    """Return a history with one more point. If it is full, drop the one whose neighbors are closest in time."""
    points = (*history, point)
    if len(points) <= POINTS:
        return points
    # Steps of minutes began long before the newest points, and their speed needs these moments.
    changes = [at for at in range(1, len(points)) if points[at].steps != points[at - 1].steps][-2:]
    older = (at for at in range(1, len(points) - NEWEST_POINTS) if at not in changes)
    at = min(older, key=lambda at: points[at + 1].at - points[at - 1].at)
    return points[:at] + points[at + 1 :]


def with_event(events: tuple[Event, ...], event: Event) -> tuple[Event, ...]:
    """Return the events with one more. If its kind is full, drop the cheaper one of the two that are closest in time.

    The newest one always stays.
    """
    events = tuple(sorted((*events, event), key=lambda one: one.at))
    same = [at for at, one in enumerate(events) if one.kind == event.kind]
    if len(same) <= EVENTS:
        return events
    first = min(range(len(same) - 2), key=lambda at: events[same[at + 1]].at - events[same[at]].at)
    at = min(same[first : first + 2], key=lambda at: events[at].cost_s)
    return events[:at] + events[at + 1 :]


def largest(variables: Iterable[Variable]) -> tuple[Variable, ...]:
    """Add up the variables of the same name, and return the largest ones."""
    sizes, tasks = Counter[str](), Counter[str]()
    for one in variables:
        sizes[one.name[:TEXT]] += one.nbytes
        tasks[one.name[:TEXT]] += one.num_tasks
    return tuple(Variable(name, nbytes, tasks[name]) for name, nbytes in sizes.most_common(VARIABLES))


def slowest(times: Iterable[TaskTime]) -> tuple[TaskTime, ...]:
    """Return the times of the slowest tasks, the slowest first."""
    return tuple(sorted(times, key=lambda one: (-one.seconds, one.task))[:TIMED_TASKS])


def first_channels(channels: Iterable[Channel]) -> tuple[Channel, ...]:
    """Return the channels among the first tasks, each once."""
    among = {one for one in channels if max(one.source, one.destination) < GRAPH_TASKS}
    return tuple(sorted(sorted(among, key=lambda one: (max(one.source, one.destination), one))[:CHANNELS]))
