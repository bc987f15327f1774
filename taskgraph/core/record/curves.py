"""Reduce logged values to curves of a bounded size.

The epochs are divided into intervals whose length is a power of two. A curve has the first logged epoch of each
interval, and the newest one. So ranks keep the same epochs without agreeing on them, and their values can be averaged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from taskgraph.core.record.bounds import CURVE_POINTS, CURVES
from taskgraph.core.record.model import Curve, CurvePoint
from taskgraph.ids import Epoch


def curve_of(name: str, sums: Iterable[tuple[Epoch, float, int]]) -> Curve:
    """Return a curve, given some epochs with the total and the number of their values."""
    return Curve(name, _thinned({one[0]: _point(*one) for one in sums}))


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
