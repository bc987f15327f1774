"""Plot the numbers that a program has logged."""

from __future__ import annotations

import math

from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.ticker import LogFormatter, MaxNLocator

from taskgraph.cli.report import colors
from taskgraph.cli.report.svg import drawing
from taskgraph.core.record import bounds
from taskgraph.core.record.model import Curve, Record

_LARGEST = 1e100
"""Much larger values overflow in matplotlib's search for ticks."""
_LINEAR_RANGE = 1000
"""Positive values that differ by a larger factor get a logarithmic axis."""


def curve_plots(record: Record) -> list[tuple[Curve, Markup]]:
    """Return each curve with its plot."""
    plots = []
    for number, curve in enumerate(record.curves[: bounds.CURVES]):
        with drawing(f"curve-{number}", 2.0) as plot:
            axes = plot.figure.subplots()
            axes.set_xlabel("epoch" if record.kind == "graph" else "step")
            plot.explain(_draw(axes, curve), curve.name)
            plots.append((curve, plot.element()))
    return plots


def _draw(axes: Axes, curve: Curve) -> Line2D:
    shown = {point.epoch: point.value for point in curve.points if abs(point.value) < _LARGEST}
    epochs = [point.epoch for point in curve.points]
    values = [shown.get(epoch, math.nan) for epoch in epochs]
    (line,) = axes.plot(epochs, values, ".-", color=colors.SPENT["computing"], linewidth=1.2, markersize=3)
    if others := [epoch for epoch in epochs if epoch not in shown]:
        above = axes.get_xaxis_transform()
        axes.plot(others, [0.96] * len(others), "x", color=colors.SPENT["lost"], transform=above, label="NaN or huge")
        axes.legend(loc="center right")
    if shown and 1 / _LARGEST < _LINEAR_RANGE * min(shown.values()) < max(shown.values()):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter(LogFormatter())
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, steps=[1, 2, 5, 10]))
    return line
