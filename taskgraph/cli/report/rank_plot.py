"""Plot where the time of each rank went."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

import numpy as np
from markupsafe import Markup
from matplotlib.ticker import MaxNLocator, PercentFormatter

from taskgraph.cli.report import colors
from taskgraph.cli.report.svg import drawing
from taskgraph.core.record import words
from taskgraph.core.record.model import RankRecord, Record, Times
from taskgraph.ids import Rank

_BARS = 16
"""The largest number of ranks for which each gets a bar with its name."""
_COLUMNS = 256
"""More ranks than this share columns."""


def shares(times: Times) -> dict[str, float]:
    """Return the parts of a time, from 0 to 1, under the names of `colors.SPENT`."""
    return {name: times.share(getattr(times, f"{name}_s")) for name in colors.SPENT}


def ranks_per_column(record: Record) -> int:
    """Return how many ranks a column stands for."""
    return max(math.ceil(len(record.ranks) / _COLUMNS), 1)


def rank_plot(record: Record, slow: Sequence[Rank]) -> Markup | None:
    """Return a bar for each rank, with marks at the slow ones. None if no rank has a time yet."""
    if not any(rank.sampled.total_s for rank in record.ranks):
        return None
    return _bars(record, slow) if len(record.ranks) <= _BARS else _columns(record, slow)


def _bars(record: Record, slow: Collection[Rank]) -> Markup:
    with drawing("ranks", 0.45 + 0.27 * len(record.ranks)) as plot:
        axes = plot.figure.subplots()
        for row, rank in enumerate(record.ranks):
            left = 0.0
            for name, share in shares(record.time_of(rank)).items():
                (bar,) = axes.barh(row, share, left=left, color=colors.SPENT[name], alpha=1 if rank.is_live else 0.4)
                plot.explain(bar, _tooltip(record, rank))
                if share >= 0.06:
                    ink = colors.INK if name == "waiting" or not rank.is_live else "white"
                    axes.text(left + share / 2, row, words.percent(share), ha="center", va="center", color=ink)
                left += share
        labels = [
            f"rank {one.rank}" + (" (slow)" if one.rank in slow else "") + ("" if one.is_live else " (lost)")
            for one in record.ranks
        ]
        axes.set_yticks(range(len(labels)), labels)
        for label, rank in zip(axes.get_yticklabels(), record.ranks, strict=True):
            if rank.rank in slow:
                label.set(color=colors.SPENT["lost"], fontweight="bold")
        axes.set(xlim=(0, 1), ylim=(len(labels) - 0.4, -0.6))
        axes.xaxis.set_major_formatter(PercentFormatter(1, symbol=" %"))
        return plot.element()


def _columns(record: Record, slow: Sequence[Rank]) -> Markup:
    """Each column shows the rank that computes longest among those that it stands for: a mean would hide one."""
    width = ranks_per_column(record)
    groups = [record.ranks[at : at + width] for at in range(0, len(record.ranks), width)]
    shown = [max(group, key=lambda rank: (rank.is_live, record.time_of(rank).computing_s)) for group in groups]
    edges = np.array([*(group[0].rank for group in groups), groups[-1][-1].rank + 1]) - 0.5
    parts = [shares(record.time_of(rank)) for rank in shown]
    with drawing("ranks", 2.8) as plot:
        axes, bottom = plot.figure.subplots(), np.zeros(len(shown))
        for name, color in colors.SPENT.items():
            top = bottom + [one[name] for one in parts]
            axes.stairs(top, edges, baseline=bottom, fill=True, color=color, linewidth=0)
            bottom = top
        for group, rank in zip(groups, shown, strict=True):
            if worst := next((one for one in (rank, *group) if one.rank in slow), None):
                (marker,) = axes.plot(worst.rank, 1.04, "v", color=colors.SPENT["lost"], clip_on=False)
                plot.explain(marker, _tooltip(record, worst))
        for number in _far_apart(slow, len(record.ranks) / 10):
            axes.text(number, 1.09, f"rank {number}", ha="center", color=colors.SPENT["lost"], fontweight="bold")
        axes.set(xlabel="rank", xlim=(edges[0], edges[-1]), ylim=(0, 1))
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.yaxis.set_major_formatter(PercentFormatter(1, symbol=" %"))
        return plot.element()


def _far_apart(ranks: Sequence[Rank], distance: float) -> list[Rank]:
    """Return the first ranks whose labels do not overlap."""
    chosen: list[Rank] = []
    for rank in ranks:
        if all(abs(rank - other) >= distance for other in chosen):
            chosen.append(rank)
    return chosen


def _tooltip(record: Record, rank: RankRecord) -> str:
    parts = ", ".join(f"{name} {words.percent(share)}" for name, share in shares(record.time_of(rank)).items())
    return f"rank {rank.rank} on {rank.host}: {parts}"
