"""Draw the tasks and channels of a graph program."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count
from statistics import fmean
from typing import Any

import networkx as nx
from markupsafe import Markup
from matplotlib.axes import Axes

from taskgraph.cli.report import colors
from taskgraph.cli.report.svg import drawing
from taskgraph.core.record import bounds, words
from taskgraph.core.record.model import Channel, RankRecord, Record, TaskRanges
from taskgraph.ids import Host, TaskId

_LABELED = 64
"""The largest number of tasks for which their numbers are shown."""
_ARROWS = 300
"""The largest number of channels for which their directions are shown."""
_MOST_BENDS = 6
_MOST_LEAVES, _MOST_LAYERS = 32, 8
"""The size of a small tree."""


def tag_colors(channels: Sequence[Channel]) -> dict[str, str]:
    """Return the colors of the most frequent tags. Channels with other tags are gray."""
    frequent = Counter(channel.tag for channel in channels).most_common()
    return {tag: color for (tag, _), color in zip(frequent, colors.TAGS, strict=False)}


def graph_plot(record: Record, host_colors: Mapping[Host, str]) -> Markup | None:
    """Return the graph, each task in the color of its host. None if the record has no channels."""
    channels = bounds.first_channels(record.channels)
    if not channels:
        return None
    graph = nx.Graph()
    graph.add_nodes_from(range(min(record.num_tasks, bounds.GRAPH_TASKS)))
    graph.add_edges_from((channel.source, channel.destination) for channel in channels)
    is_labeled = len(graph) <= _LABELED
    diameter = 19 if is_labeled else 8
    places, height_inches = _layout(graph)
    near = [rank for rank in record.live if any(start < len(graph) for start, _ in rank.tasks + rank.backups)]
    with drawing("graph", height_inches) as plot:
        axes = plot.figure.subplots()
        _draw_channels(axes, channels, places, diameter)
        for task, (x, y) in places.items():
            if task < 0:
                (hub,) = axes.plot(x, y, "D", markersize=0.6 * diameter, color="white", mec=colors.INK, clip_on=False)
                plot.explain(hub, ", ".join(sorted({one.tag for one in channels if one.source == task})))
                continue
            primary = next((rank for rank in near if _has(rank.tasks, task)), None)
            color = "white" if primary is None else host_colors[primary.host]
            (node,) = axes.plot(x, y, "o", markersize=diameter, color=color, mec=colors.INK, mew=0.6, clip_on=False)
            plot.explain(node, _tooltip(task, primary, near))
            if is_labeled:
                axes.text(x, y, str(task), ha="center", va="center_baseline")
        axes.margins(0.07)
        axes.set_axis_off()
        return plot.element()


def _layout(graph: Any) -> tuple[dict[TaskId, Any], float]:
    """Return the place of each task, and the height that they need. A small tree hangs from its first task."""
    simple = nx.restricted_view(graph, (), nx.selfloop_edges(graph))
    if nx.is_tree(simple):
        places = _hang(nx.bfs_tree(simple, min(graph)), min(graph))
        width, depth = (max(abs(place[axis]) for place in places.values()) + 1 for axis in (0, 1))
        if width <= _MOST_LEAVES and depth <= _MOST_LAYERS:
            return places, max(0.3 + 0.7 * depth, 2.6)
    hops = dict(nx.shortest_path_length(simple))
    apart = max(max(row.values()) for row in hops.values()) + 1  # of tasks that no path connects
    distances = {one: {other: hops[one].get(other, apart) for other in graph} for one in graph}
    return nx.kamada_kawai_layout(simple, dist=distances), 4.5 if len(graph) <= 24 else 7.0


def _hang(tree: Any, root: TaskId) -> dict[TaskId, tuple[float, float]]:
    """Put the leaves side by side, and each other task above the middle of its children."""
    depths, leaves = nx.shortest_path_length(tree, root), count()
    x: dict[TaskId, float] = {}
    for task in nx.dfs_postorder_nodes(tree, root):
        x[task] = fmean(x[child] for child in tree[task]) if tree[task] else next(leaves)
    return {task: (x[task], -depths[task]) for task in tree}


def _draw_channels(axes: Axes, channels: Sequence[Channel], places: Mapping[TaskId, Any], diameter: float) -> None:
    color_of = tag_colors(channels)
    earlier = Counter[tuple[TaskId, TaskId]]()
    parallel: dict[int, list[Channel]] = {}  # channels between the same tasks bend apart
    for channel in channels:
        number = min(earlier[channel.source, channel.destination], _MOST_BENDS - 1)
        earlier[channel.source, channel.destination] += 1
        if channel.source == channel.destination:  # networkx would stretch the loop with the axes
            color, size = color_of.get(channel.tag, colors.FAINT), diameter + 5 + 4 * number
            axes.plot(*places[channel.source], "o", markersize=size, mec=color, mfc="none", clip_on=False)
        else:
            parallel.setdefault(number, []).append(channel)
    for number, some in parallel.items():
        arrows = {"arrows": True, "arrowsize": 9, "connectionstyle": f"arc3,rad={0.07 * (1 + number)}"}
        nx.draw_networkx_edges(
            nx.DiGraph(),
            places,
            [(channel.source, channel.destination) for channel in some],
            ax=axes,
            edge_color=[color_of.get(channel.tag, colors.FAINT) for channel in some],
            node_size=diameter**2,
            nodelist=list(places),
            **(arrows if len(channels) <= _ARROWS else {"arrows": False, "width": 0.5}),
        )


def _has(ranges: TaskRanges, task: TaskId) -> bool:
    return any(start <= task < stop for start, stop in ranges)


def _tooltip(task: TaskId, primary: RankRecord | None, ranks: Sequence[RankRecord]) -> str:
    if primary is None:
        return f"task {task}"
    backups = dict.fromkeys(rank.host for rank in ranks if _has(rank.backups, task))
    copies = f"; backups on {words.several('host', backups)}" if backups else ""
    return f"task {task}: rank {primary.rank} on host {primary.host}{copies}"
