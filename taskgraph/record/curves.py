"""Reduce logged values to curves of a bounded size.

The epochs are divided into intervals whose length is a power of two. A curve has the first logged epoch of each
interval, and the newest one. So ranks keep the same epochs without agreeing on them, and their values can be averaged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from taskgraph.ids import Epoch
from taskgraph.record.bounds import CURVE_POINTS, CURVES
from taskgraph.record.model import Curve, CurvePoint


class Series:
    """The values that the tasks of one rank log under one name. Another thread may call `points`."""

    def __init__(self) -> None:
        self._shift = 0
        self._sums: dict[int, tuple[Epoch, float, int]] = {}  # by interval: its first epoch, a total and a count
        self._newest: tuple[Epoch, float, int] | None = None

    def add(self, epoch: Epoch, value: float) -> None:
        """Add a value. The tasks of a loop may be at different steps, so the epochs need not ascend."""
        newest = self._newest
        if newest is None or epoch > newest[0]:
            self._newest = epoch, value, 1
        elif epoch == newest[0]:
            self._newest = epoch, newest[1] + value, newest[2] + 1
        interval = epoch >> self._shift
        first = self._sums.get(interval)
        if first is None or epoch < first[0]:
            self._sums[interval] = epoch, value, 1
            while len(self._sums) > CURVE_POINTS:
                self._shift += 1
                self._sums = {one[0] >> self._shift: one for one in sorted(self._sums.values(), reverse=True)}
        elif epoch == first[0]:
            self._sums[interval] = epoch, first[1] + value, first[2] + 1

    def rewind(self, epoch: Epoch) -> None:
        """Drop the values from an epoch on, because it is repeated."""
        self._sums = {interval: one for interval, one in self._sums.items() if one[0] < epoch}
        self._newest = None

    def points(self, *, only_newest: bool = False) -> tuple[CurvePoint, ...]:
        """Return the points of the curve."""
        sums = [self._newest] if only_newest else [*self._sums.copy().values(), self._newest]
        return _thinned({one[0]: _point(*one) for one in sums if one is not None})


def averaged(curves: Iterable[Curve]) -> tuple[Curve, ...]:
    """Combine the curves of different ranks into one for each name."""
    found: dict[str, dict[Epoch, CurvePoint]] = defaultdict(dict)
    for curve in curves:
        points = found[curve.name]
        for one in curve.points:
            if (other := points.get(one.epoch)) is None:
                points[one.epoch] = one
            else:
                total = one.value * one.weight + other.value * other.weight
                points[one.epoch] = _point(one.epoch, total, one.weight + other.weight)
    return tuple(Curve(name, _thinned(points)) for name, points in found.items())[:CURVES]


def continued(known: Iterable[Curve], current: Iterable[Curve]) -> tuple[Curve, ...]:
    """Update the curves of a record with those of the live ranks, which lack what earlier processes have logged."""
    curves = {curve.name: curve for curve in known}
    for curve in current:
        earlier = curves.get(curve.name, curve).points
        valid = [one for one in earlier if one.epoch < curve.newest.epoch]
        points = sorted([*valid, *curve.points], key=lambda one: one.weight)  # the mean of more tasks wins
        curves[curve.name] = Curve(curve.name, _thinned({one.epoch: one for one in points}))
    return tuple(curves.values())[:CURVES]


def before(curves: Iterable[Curve], end: Epoch) -> tuple[Curve, ...]:
    """Return the curves without the epochs from `end` on."""
    kept = ((curve.name, tuple(one for one in curve.points if one.epoch < end)) for curve in curves)
    return tuple(Curve(name, points) for name, points in kept if points)


def newest_as_text(curves: Iterable[Curve]) -> str:
    """Return ``loss 0.3125, accuracy 0.9``. Of several curves with one name, the one that is furthest counts."""
    newest: dict[str, CurvePoint] = {}
    for curve in curves:
        newest[curve.name] = max(newest.get(curve.name, curve.newest), curve.newest, key=lambda one: one.epoch)
    return ", ".join(f"{name} {point.value:.5g}" for name, point in newest.items())


def _point(epoch: Epoch, total: float, count: int) -> CurvePoint:
    return CurvePoint(epoch, f"{total / count:.10g}", count)


def _thinned(points: Mapping[Epoch, CurvePoint]) -> tuple[CurvePoint, ...]:
    descending = sorted(points, reverse=True)
    kept, shift = descending[1:], 0
    while len(kept) > CURVE_POINTS:
        shift += 1
        kept = list({epoch >> shift: epoch for epoch in kept}.values())
    return tuple(points[epoch] for epoch in reversed(descending[:1] + kept))
