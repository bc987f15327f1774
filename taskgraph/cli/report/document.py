"""Fill the template of the page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from importlib import resources
from itertools import cycle

import jinja2
from markupsafe import Markup

from taskgraph.cli.report import colors
from taskgraph.cli.report.curve_plot import curve_plots
from taskgraph.cli.report.graph_plot import graph_plot, tag_colors
from taskgraph.cli.report.hosts import Tasks, hosts_of
from taskgraph.cli.report.rank_plot import rank_plot, ranks_per_column, shares
from taskgraph.cli.report.speed_plot import speed_plot
from taskgraph.cli.report.timeline import TimelinePlot
from taskgraph.core.record import bounds, words
from taskgraph.core.record.model import Record
from taskgraph.core.record.stragglers import FEWEST_SAMPLES, find_stragglers
from taskgraph.spelling import size

_CHIPS = 16
"""The most tasks of a host that are shown one by one. With more, this is the most ranges that are shown."""


def render(record: Record) -> str:
    """Return the page of a record."""
    stragglers = find_stragglers(record.ranks)
    slow = stragglers.ranks if stragglers else ()
    hosts = hosts_of(record.ranks)
    host_colors = dict(zip((host.name for host in hosts), cycle(colors.HOSTS)))
    is_slow = frozenset(slow)
    slow_hosts = {rank.host for rank in record.ranks if rank.rank in is_slow}
    working = [rank for rank in record.live if rank.tasks]
    return _template().render(
        record=record,
        unit=record.position.unit,
        timeline=TimelinePlot(record),
        stragglers=stragglers,
        slow=is_slow,
        slow_hosts=slow_hosts,
        can_compare=sum(rank.sampled.samples >= FEWEST_SAMPLES for rank in working) > 1,
        busiest=sorted(record.ranks, key=lambda rank: (not rank.is_live, -record.time_of(rank).computing_s)),
        hosts=sorted(hosts, key=lambda host: (host.name not in slow_hosts, not host.lost)),
        host_colors=host_colors,
        tag_colors=tag_colors(record.channels),
        has_loops=any(channel.source == channel.destination for channel in record.channels),
        ranks_per_column=ranks_per_column(record),
        curve_plots=curve_plots(record),
        speed_plot=speed_plot(record),
        rank_plot=rank_plot(record, slow),
        graph_plot=graph_plot(record, host_colors),
    )


def _template() -> jinja2.Template:
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, finalize=_visible, trim_blocks=True, lstrip_blocks=True
    )
    environment.globals.update(words=words, colors=colors, bounds=bounds, shares=shares)
    environment.globals.update(chips=_chips, date=_date, size=size)
    return environment.from_string(resources.files(__package__).joinpath("page.html").read_text(encoding="utf-8"))


def _visible(value: object) -> object:
    """Spell out the characters that a browser would hide or obey, and those that UTF-8 does not have."""
    return words.printable(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _chips(some: Sequence[Tasks]) -> tuple[Sequence[Tasks], int]:
    """Return the tasks that a host shows, and how many it leaves out."""
    if sum(tasks.stop - tasks.start for tasks in some) <= _CHIPS:
        return [Tasks(task, task + 1, tasks.host) for tasks in some for task in range(tasks.start, tasks.stop)], 0
    return some[:_CHIPS], sum(tasks.stop - tasks.start for tasks in some[_CHIPS:])


def _date(at: float) -> str:
    try:
        return datetime.fromtimestamp(at).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")
    except (OverflowError, OSError, ValueError):
        return "an unknown time"
