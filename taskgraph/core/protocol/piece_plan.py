"""How a long value travels in pieces, so that no process sends much more than twice its length.

The collectives of graphs and of `tg.run` share this plan. `taskgraph.core.tasks.pieces` carries it out.

Processes form nested *units*: up to `thresholds.RADIX` processes of a host, then the host, then as many hosts, and so
on up to all. Each unit divides the items of the value evenly among its processes, so every item has one *owner* in
every unit. An item travels *up* from its owner in a unit to its owner in the enclosing unit, and then *down* again to
its owner in each of the inner units, and so at last to every process. Each level takes one round of messages.

- An all-reduce combines items on the way up: that is a reduce-scatter, followed by an all-gather. The tree of
  `core.protocol.reduction_tree` fixes the order of the operations for each item, but not who makes them. A unit
  keeps one partial result for each of the largest subtrees that it has completely, so any placement of the tasks works.
- A reduce to a root is the same, but items go down only towards the root.
- In a broadcast or an all-gather, only the items that a unit has go up, and only those that it lacks come down.

All processes of a host take a share of its traffic with other hosts, and an item enters a host once. The method is
that of Rabenseifner, "Optimization of collective reduction operations" (2004), with more than two partners in a round.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import NamedTuple

from taskgraph import thresholds, trace
from taskgraph.core.protocol.reduction_tree import middle_of

Span = tuple[int, int]
"""Items of a value, or places of tasks in their group: the first one, and the one after the last."""


class Transfer(NamedTuple):
    """Items that a process sends to another one, or receives from it."""

    process: int
    start: int
    stop: int


class CopyRound(NamedTuple):
    """A round in which a process sends and receives items that nobody changes. `level` is negative on the way down."""

    level: int
    sends: list[Transfer]
    receives: list[Transfer]


class CombiningRound(NamedTuple):
    """A round on the way up in a reduction. The transfers include those from a process to itself.

    Attributes
    ----------
    level
        The height of the unit. It names the round, since processes of unequal units have different numbers of rounds.
    sends
        The process sends these items of each partial result that it has.
    receives
        For each partial result of an inner unit, the transfers that bring the items which this process owns.
    subtrees
        The partial results that it has after the round, each named by the places of its tasks.
    owned
        The items that it has of them.
    """

    level: int
    sends: list[Transfer]
    receives: dict[Span, list[Transfer]]
    subtrees: list[Span]
    owned: Span


class _Unit(NamedTuple):
    """Some processes, in the order of the items that they own, and the units into which they are divided."""

    processes: list[int]
    inner: Sequence[_Unit] = ()
    level: int = 0

    def owned_by(self, process: int, size: int) -> Span:
        at, count = self.processes.index(process), len(self.processes)
        return size * at // count, size * (at + 1) // count

    def owners_of(self, items: Span, size: int) -> Iterator[Transfer]:
        (start, stop), count = items, len(self.processes)
        while start < stop:
            at = ((start + 1) * count - 1) // size
            end = min(stop, size * (at + 1) // count)
            yield Transfer(self.processes[at], start, end)
            start = end


def _enclosing(units: Sequence[_Unit]) -> _Unit:
    """Return the unit that encloses some others, with as many levels as `thresholds.RADIX` demands."""
    if len(units) == 1:
        return units[0]
    if len(units) > (radix := thresholds.RADIX):
        trace.took("nested units")
        return _enclosing([_enclosing(units[first : first + radix]) for first in range(0, len(units), radix)])
    # Sorted by the middle of what they own in their inner units, processes keep a part of those items.
    middles = {process: (at + 0.5) / len(unit.processes) for unit in units for at, process in enumerate(unit.processes)}
    return _Unit(sorted(middles, key=middles.__getitem__), units, 1 + max(unit.level for unit in units))


class PiecePlan:
    """The rounds of one process.

    Parameters
    ----------
    hosts
        The host of each process that takes part. All processes must list them in the same order.
    sources
        For each task that gives a value, in the order of the tree, its process.
    own
        This process.

    Attributes
    ----------
    processes
        All processes, in the order of the items that they own at the top.
    """

    def __init__(self, hosts: Mapping[int, Hashable], sources: Sequence[int], own: int) -> None:
        self.sources, self.own = sources, own
        of_host: dict[Hashable, list[_Unit]] = {}
        for process, host in hosts.items():
            of_host.setdefault(host, []).append(_Unit([process]))
        unit = _enclosing([_enclosing(units) for units in of_host.values()])
        self.processes = unit.processes
        self._levels: list[tuple[_Unit, _Unit]] = []  # from the bottom: a unit of this process, and its inner one
        while unit.inner:
            inner = next(inner for inner in unit.inner if own in inner.processes)
            self._levels.insert(0, (unit, inner))
            unit = inner
        self._places: dict[int, list[int]] = {}
        for place, process in enumerate(sources):
            self._places.setdefault(process, []).append(place)
        self.subtrees = self._subtrees_of(unit)
        """The partial results that this process has before the first round."""
        # `lru_cache` would read the method's annotations. Python 3.11 may crash if two threads do that for the first
        # time at once, as the ranks of `taskgraph.testing.run` can. A partial has none.
        self.combining = lru_cache(8)(partial(self._combining))

    def _combining(self, size: int) -> list[CombiningRound]:
        """Return the way up of a reduction of `size` items."""
        rounds = []
        for unit, own_unit in self._levels:
            owned = unit.owned_by(self.own, size)
            sends = list(unit.owners_of(own_unit.owned_by(self.own, size), size)) if self._subtrees_of(own_unit) else []
            receives = {
                subtree: list(inner.owners_of(owned, size))
                for inner in unit.inner
                for subtree in self._subtrees_of(inner)
            }
            rounds.append(CombiningRound(unit.level, sends, receives, self._subtrees_of(unit), owned))
        return rounds

    def returning(self, size: int, wanted: Mapping[int, Sequence[Span]] | None = None) -> list[CopyRound]:
        """Return the way down of a reduction. `wanted` has the items that processes need; None: each needs all."""

        def needs(unit: _Unit) -> list[Span]:
            return [(0, size)] if wanted is None else _of_unit(wanted, unit)

        rounds = [self._up(unit, inner, size, [needs(one) for one in unit.inner]) for unit, inner in self._levels]
        return _reversed(rounds)

    def spreading(self, size: int, held: Mapping[int, Sequence[Span]]) -> list[CopyRound]:
        """Return the rounds that bring each item to all processes, from the one process that holds it."""
        up, down = [], []
        for unit, own_unit in self._levels:
            has = [_of_unit(held, inner) for inner in unit.inner]
            up.append(self._up(unit, own_unit, size, has))
            down.append(self._up(unit, own_unit, size, [_others(spans, size) for spans in has]))
        return up + _reversed(down)

    def _up(self, unit: _Unit, own_unit: _Unit, size: int, moving: Sequence[list[Span]]) -> CopyRound:
        """Return the round that brings some items of each inner unit to their owners in the enclosing one."""
        sends, receives = [], []
        for inner, spans in zip(unit.inner, moving, strict=True):
            for items in _within(spans, unit.owned_by(self.own, size)):
                receives += [one for one in inner.owners_of(items, size) if one.process != self.own]
            if inner is own_unit:
                for items in _within(spans, inner.owned_by(self.own, size)):
                    sends += [one for one in unit.owners_of(items, size) if one.process != self.own]
        return CopyRound(unit.level, sends, receives)

    def _subtrees_of(self, unit: _Unit) -> list[Span]:
        """Return the largest subtrees whose tasks all run within a unit."""
        places = sorted(place for process in unit.processes for place in self._places.get(process, ()))

        def within(start: int, end: int) -> list[Span]:
            count = bisect_left(places, end) - bisect_left(places, start)
            if count in (0, end - start):
                return [(start, end)] if count else []
            middle = middle_of(start, end)
            return within(start, middle) + within(middle, end)

        return within(0, len(self.sources))


def _reversed(rounds: Sequence[CopyRound]) -> list[CopyRound]:
    return [CopyRound(-one.level, sends=one.receives, receives=one.sends) for one in reversed(rounds)]


def _of_unit(spans_of: Mapping[int, Sequence[Span]], unit: _Unit) -> list[Span]:
    """Return the spans of all processes of a unit, in order. Those that touch are joined."""
    joined: list[Span] = []
    for start, stop in sorted(span for process in unit.processes for span in spans_of.get(process, ())):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(stop, joined[-1][1])
        elif start < stop:
            joined.append((start, stop))
    return joined


def _others(spans: Sequence[Span], size: int) -> list[Span]:
    """Return the items that are not in some ordered spans."""
    edges = [0, *(edge for span in spans for edge in span), size]
    return list(zip(edges[::2], edges[1::2], strict=True))


def _within(spans: Iterable[Span], bounds: Span) -> Iterator[Span]:
    for start, stop in spans:
        if max(start, bounds[0]) < min(stop, bounds[1]):
            yield max(start, bounds[0]), min(stop, bounds[1])
