"""Plot the speed of a run over time, with its failures, boundaries and checkpoints."""

from __future__ import annotations

from collections.abc import Sequence

from markupsafe import Markup
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.ticker import FuncFormatter

from taskgraph.cli.report import colors
from taskgraph.cli.report.svg import drawing
from taskgraph.cli.report.timeline import INTERRUPTIONS, Span, TimelinePlot
from taskgraph.core.record import words
from taskgraph.core.record.model import Event, Record
from taskgraph.spelling import size

_UNITS_S = {"day": 86400, "hour": 3600, "minute": 60, "second": 1}
_MARKERS = {"failure": "X", "relaunch": "^", "resume": ">", "move": "s", "checkpoint": "D"}


def speed_plot(record: Record) -> Markup | None:
    """Return the speed above, and how long each boundary took below. None if the record has no two points in time."""
    timeline = TimelinePlot(record)
    if not (stretches := timeline.stretches()):
        return None
    end_s = max([stretches[-1].stop_s, *(timeline.seconds(event.at) for event in record.events)])
    unit, unit_s = next((one for one in _UNITS_S.items() if end_s >= 3 * one[1]), ("second", 1))
    boundaries = [event for event in record.events if event.kind == "boundary"]
    with drawing("speed", 3.7 if boundaries else 2.8) as plot:
        heights = [2.6, 1] if boundaries else [1]
        panels = plot.figure.subplots(len(heights), sharex=True, height_ratios=heights, squeeze=False)[:, 0]
        _draw_speed(panels[0], stretches, unit_s, "epoch" if record.kind == "graph" else "step")
        for event in record.events:
            start, stop = (seconds / unit_s for seconds in timeline.span(event))
            if event.kind == "boundary":
                marker = _mark_boundary(panels[1], stop, event.cost_s)
            else:
                marker = _mark_event(panels[0], event.kind, start, stop)
            plot.explain(marker, _tooltip(event, record.position.unit))
        if boundaries:
            panels[1].set(ylabel="a snapshot", ylim=(0, 1.2 * max(event.cost_s for event in boundaries) or 1))
            panels[1].yaxis.set_major_formatter(FuncFormatter(lambda seconds, _: words.duration(seconds)))
        panels[-1].set(xlabel=f"running time in {unit}s", xlim=(0, 1.01 * end_s / unit_s))
        plot.figure.align_ylabels()
        return plot.element()


def _draw_speed(axes: Axes, stretches: Sequence[Span], unit_s: float, step: str) -> None:
    fastest = max(one.speed for one in stretches)
    per, per_s = next((one for one in reversed(_UNITS_S.items()) if fastest * one[1] >= 1), ("second", 1))
    edges = [stretches[0].start_s / unit_s, *(one.stop_s / unit_s for one in stretches)]
    speeds = [one.speed * per_s for one in stretches]
    axes.stairs(speeds, edges, fill=True, color=colors.SPENT["computing"], alpha=0.12)
    axes.stairs(speeds, edges, baseline=None, color=colors.SPENT["computing"], linewidth=1.2)
    axes.set(ylabel=f"{step}s per {per}", ylim=(0, 1.25 * max(speeds) or 1))


def _mark_event(axes: Axes, kind: str, start: float, stop: float) -> Artist:
    color, stands_still = colors.EVENT[kind], kind in INTERRUPTIONS
    if stands_still:
        axes.axvspan(start, stop, color=color, alpha=0.25, linewidth=0.8)
    height, size = (0.96, 7) if stands_still else (0.87, 5)
    above = axes.get_xaxis_transform()
    return axes.plot(stop, height, _MARKERS[kind], color=color, markersize=size, transform=above, clip_on=False)[0]


def _mark_boundary(axes: Axes, at: float, cost_s: float) -> Artist:
    axes.plot([at, at], [0, cost_s], color=colors.FAINT, linewidth=0.7)
    return axes.plot(at, cost_s, "o", color=colors.EVENT["boundary"], markersize=3.5, clip_on=False)[0]


def _tooltip(event: Event, step: str) -> str:
    facts = [words.duration(event.cost_s), size(event.nbytes) if event.nbytes else "", event.text]
    where = event.where or f"{step} {event.step:,}"
    return f"{event.kind} at {where}: {', '.join(filter(None, facts))}"
