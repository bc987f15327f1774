"""Plan a collective on a large array, so that no process sends much more than twice the array's size.

The array is split into *pieces*, which are ranges of its elements (*items*). They are unrelated to the pieces of shared
state. The collectives of graphs and of `tg.run` both use this plan, and `taskgraph.core.tasks.pieces` executes it.

Processes are grouped into nested *units*: up to `thresholds.RADIX` processes of a host, then the whole host, then up to
`RADIX` hosts, and so on until one unit contains all processes. Each unit divides the items evenly among its processes,
so every item has one *owner* in every unit. An item first travels *up*, from its owner in a unit to its owner in the
enclosing unit. It then travels *down* to its owner in each of the inner units, until it has reached every process. Each
level takes one round of messages.

- An all-reduce combines items on the way up, which makes it a reduce-scatter followed by an all-gather. The tree of
  `core.protocol.reduction_tree` fixes the order of the operations on each item, but not which process performs them. A
  unit keeps one partial result for each maximal subtree whose tasks all run within the unit, so any placement of the
  tasks works.
- A reduce to a root works the same way, but items travel down only towards the root.
- In a broadcast or an all-gather, a unit sends up only the items that it has, and gets back only the items that it
  lacks.

All processes of a host share its traffic with other hosts, and each item enters a host only once. This is the method of
Rabenseifner, "Optimization of collective reduction operations" (2004), with more than two partners per round.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial

from taskgraph import thresholds, trace
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.data_classes import NamedTuple

Span = tuple[int, int]
"""A half-open range (start, stop), either of items or of the positions of tasks in their group."""


class Transfer(NamedTuple):
    """Items that a process sends to another one, or receives from it."""

    process: int
    start: int
    stop: int


class CopyRound(NamedTuple):
    """A round in which a process exchanges items without combining them. `level` is negative on the way down."""

    level: int
    sends: list[Transfer]
    receives: list[Transfer]


class CombiningRound(NamedTuple):
    """A round on the way up in a reduction. The transfers include those from a process to itself.

    Attributes
    ----------
    level
        The height of the unit in the hierarchy. It identifies the round across processes. An index would not, because
        processes in units of different sizes have different numbers of rounds.
    sends
        The items that the process sends of each of its partial results.
    receives
        For each partial result of an inner unit, the transfers that deliver the items which this process owns.
    subtrees
        The partial results that the process has after the round, each identified by the positions of its tasks.
    owned
        The items of those partial results that the process holds.
    """

    level: int
    sends: list[Transfer]
    receives: dict[Span, list[Transfer]]
    subtrees: list[Span]
    owned: Span


class _Unit(NamedTuple):
    """A group of processes, ordered by the items that they own, and the inner units into which the group is divided."""

    processes: list[int]
    inner: Sequence[_Unit] = ()
    level: int = 0

    def owned_by(self, process: int, size: int) -> Span:
        """Return the items that `process` owns in this unit, for an array of `size` items."""
        at, count = self.processes.index(process), len(self.processes)
        return size * at // count, size * (at + 1) // count

    def owners_of(self, items: Span, size: int) -> Iterator[Transfer]:
        """Split the range `items` by owner, and yield each part together with its owner in this unit."""
        (start, stop), count = items, len(self.processes)
        while start < stop:
            at = ((start + 1) * count - 1) // size
            end = min(stop, size * (at + 1) // count)
            yield Transfer(self.processes[at], start, end)
            start = end


def _enclosing(units: Sequence[_Unit]) -> _Unit:
    """Return a unit that encloses `units`, with intermediate levels if there are more than `thresholds.RADIX`."""
    if len(units) == 1:
        return units[0]
    if len(units) > (radix := thresholds.RADIX):
        trace.took("nested units")
        return _enclosing([_enclosing(units[first : first + radix]) for first in range(0, len(units), radix)])
    # Order the processes by the midpoint of the range that each owns in its inner unit. A process then still owns some
    # of the same items in the enclosing unit, and need not send those.
    middles = {process: (at + 0.5) / len(unit.processes) for unit in units for at, process in enumerate(unit.processes)}
    return _Unit(sorted(middles, key=middles.__getitem__), units, 1 + max(unit.level for unit in units))


class PiecePlan:
    """The rounds of messages that one process sends and receives.

    Parameters
    ----------
    hosts
        The host of each process that takes part. All processes must list them in the same order.
    sources
        The process of each task that contributes a value, in the order of the reduction tree's leaves.
    own
        This process.

    Attributes
    ----------
    processes
        All processes, ordered by the items that they own in the outermost unit.
    """

    def __init__(self, hosts: Mapping[int, Hashable], sources: Sequence[int], own: int) -> None:
        self.sources, self.own = sources, own
        of_host: dict[Hashable, list[_Unit]] = {}
        for process, host in hosts.items():
            of_host.setdefault(host, []).append(_Unit([process]))
        unit = _enclosing([_enclosing(units) for units in of_host.values()])
        self.processes = unit.processes
        # From the innermost level outwards: each unit that contains this process, and its inner unit that does.
        self._levels: list[tuple[_Unit, _Unit]] = []
        while unit.inner:
            inner = next(inner for inner in unit.inner if own in inner.processes)
            self._levels.insert(0, (unit, inner))
            unit = inner
        self._places: dict[int, list[int]] = {}
        for place, process in enumerate(sources):
            self._places.setdefault(process, []).append(place)
        self.subtrees = self._subtrees_of(unit)
        """The partial results that this process has before the first round."""
        # Given the method itself, `lru_cache` would read its annotations. Python 3.11 may crash if two threads do that
        # for the first time at once, as the ranks of `taskgraph.testing.run` can. A partial has no annotations.
        self.combining = lru_cache(8)(partial(self._combining))

    def _combining(self, size: int) -> list[CombiningRound]:
        """Return the upward rounds of a reduction of `size` items."""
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
        """Return the downward rounds of a reduction of `size` items.

        `wanted` maps each process to the items that it needs. If it is None, every process needs all items.
        """

        def needs(unit: _Unit) -> list[Span]:
            return [(0, size)] if wanted is None else _of_unit(wanted, unit)

        rounds = [self._up(unit, inner, size, [needs(one) for one in unit.inner]) for unit, inner in self._levels]
        return _reversed(rounds)

    def spreading(self, size: int, held: Mapping[int, Sequence[Span]]) -> list[CopyRound]:
        """Return the rounds that deliver all items to all processes. `held` has the items that each starts with."""
        up, down = [], []
        for unit, own_unit in self._levels:
            has = [_of_unit(held, inner) for inner in unit.inner]
            up.append(self._up(unit, own_unit, size, has))
            down.append(self._up(unit, own_unit, size, [_complement(spans, size) for spans in has]))
        return up + _reversed(down)

    def _up(self, unit: _Unit, own_unit: _Unit, size: int, moving: Sequence[list[Span]]) -> CopyRound:
        """Return the round that sends items from their owners in the inner units to their owners in `unit`.

        `moving` lists the items to send for each inner unit. `own_unit` is the inner unit that contains this process.
        """
        sends, receives = [], []
        for inner, spans in zip(unit.inner, moving, strict=True):
            for items in _within(spans, unit.owned_by(self.own, size)):
                receives += [one for one in inner.owners_of(items, size) if one.process != self.own]
            if inner is own_unit:
                for items in _within(spans, inner.owned_by(self.own, size)):
                    sends += [one for one in unit.owners_of(items, size) if one.process != self.own]
        return CopyRound(unit.level, sends, receives)

    def _subtrees_of(self, unit: _Unit) -> list[Span]:
        """Return the maximal subtrees of the reduction tree whose tasks all run within `unit`."""
        places = sorted(place for process in unit.processes for place in self._places.get(process, ()))

        def within(start: int, end: int) -> list[Span]:
            count = bisect_left(places, end) - bisect_left(places, start)
            if count in (0, end - start):
                return [(start, end)] if count else []
            middle = middle_of(start, end)
            return within(start, middle) + within(middle, end)

        return within(0, len(self.sources))


def _reversed(rounds: Sequence[CopyRound]) -> list[CopyRound]:
    """Turn upward rounds into downward ones, by reversing their order and swapping sends with receives."""
    return [CopyRound(-one.level, sends=one.receives, receives=one.sends) for one in reversed(rounds)]


def _of_unit(spans_of: Mapping[int, Sequence[Span]], unit: _Unit) -> list[Span]:
    """Return the spans of all processes of `unit` in ascending order, with adjacent or overlapping spans merged."""
    joined: list[Span] = []
    for start, stop in sorted(span for process in unit.processes for span in spans_of.get(process, ())):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(stop, joined[-1][1])
        elif start < stop:
            joined.append((start, stop))
    return joined


def _complement(spans: Sequence[Span], size: int) -> list[Span]:
    """Return the complement of the sorted `spans` within ``range(size)``."""
    edges = [0, *(edge for span in spans for edge in span), size]
    return list(zip(edges[::2], edges[1::2], strict=True))


def _within(spans: Iterable[Span], bounds: Span) -> Iterator[Span]:
    for start, stop in spans:
        if max(start, bounds[0]) < min(stop, bounds[1]):
            yield max(start, bounds[0]), min(stop, bounds[1])
