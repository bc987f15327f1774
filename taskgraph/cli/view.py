"""Draw a record for a terminal, or give it as JSON. Each of its texts goes through `printable`, and is no markup."""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any, Literal

import click
from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from taskgraph.cli.jobs import Found
from taskgraph.core.record import words
from taskgraph.core.record.curves import newest_as_text
from taskgraph.core.record.model import RankRecord, Record, TaskTime, Times
from taskgraph.core.record.stragglers import Stragglers, find_stragglers
from taskgraph.core.record.words import counted, duration, percent, printable
from taskgraph.core.watch.console.closing import shares
from taskgraph.spelling import size

WIDTH = 160
"""How wide a view may be that goes to no terminal."""
_NARROW = 100
"""A narrower view leaves out the bars, and the share of saving."""
_BAR, _BAR_HEADER = 20, " "
_STATES = {"running": "green", "finished": "green", "stopped": "yellow", "failed": "red", "silent": "red"}
_STATES["relaunching"] = "yellow"
_VERBS = {"computing": "computes", "waiting": "waits", "saving": "saves", "recovering": "recovers"}
_COLORS = {"computing": "green", "waiting": "yellow", "saving": "cyan", "recovering": "red"}


def console() -> Console:
    """Return the console of standard output."""
    return Console(highlight=False, markup=False, emoji=False, width=None if sys.stdout.isatty() else WIDTH)


def show(view: RenderableType, on: Console) -> None:
    """Print a view, without the blanks at the ends of its lines."""
    with on.capture() as captured:
        on.print(view)
    click.echo("\n".join(line.rstrip() for line in captured.get().splitlines()), color=True)


def state_of(job: Found) -> str:
    """Return the state of a record, or else ``relaunching``, ``silent`` if it is old, or ``ended`` if it is gone."""
    if job.record.state != "running":
        return job.record.state
    if job.is_relaunching:
        return "relaunching"
    return "ended" if job.is_gone else "silent" if job.age_s > job.silent_after_s else "running"


def stragglers_of(record: Record) -> Stragglers | None:
    """Return who keeps the others waiting: now, or in the whole run if that is over."""
    return find_stragglers(record.ranks, recent=record.state == "running")


def as_json(job: Found, *, with_ranks: bool = False) -> dict[str, Any]:
    """Return what `jobs_table` or `overview` shows. Times are in seconds, and a moment is its age."""
    record, slow, runs = job.record, stragglers_of(job.record), state_of(job) == "running"
    fields = {
        "name": record.name,
        "id": record.id,
        "kind": record.kind,
        "command": record.command,
        "state": state_of(job),
        "ending": record.ending,
        "age_s": job.age_s,
        "unit": record.position.unit,
        "loop": record.position.name,
        "step": record.position.done,
        "steps": record.position.total,
        "inner": [{"step": done, "steps": total or None} for done, total in record.position.inner if runs],
        "speed": record.speed if runs else None,
        "left_s": record.left_s if runs else None,
        "logged": {one.name: one.newest.value if math.isfinite(one.newest.value) else None for one in record.curves},
        "running_s": record.running_s,
        "time": asdict(record.time),
        "num_ranks": len(record.live),
        "num_hosts": len({one.host for one in record.live}),
        "num_tasks": record.num_tasks,
        "snapshot_age_s": _age_s(job, record.snapshot_at),
        "checkpoint": record.checkpoint or None,
        "checkpoint_age_s": _age_s(job, record.checkpoint_at),
        "checkpoint_failure": record.checkpoint_failure and record.checkpoint_failure.text,
        "not_protected": list(record.gaps),
        "failures": record.failures,
        "stragglers": slow and {"ranks": slow.ranks, "hosts": slow.hosts, "text": str(slow)},
    }
    if with_ranks:
        fields["ranks"] = [_rank_as_json(job, one) for one in record.ranks]
        fields["task_times"] = [asdict(one) for one in record.task_times]
    return fields


def _rank_as_json(job: Found, rank: RankRecord) -> dict[str, Any]:
    fields = {name: value for name, value in asdict(rank).items() if name not in ("sampled", "seen_at")}
    return fields | {"time": asdict(job.record.time_of(rank)), "age_s": _age_s(job, rank.seen_at or None)}


def _age_s(job: Found, at: float | None) -> float | None:
    return None if at is None else max(job.record.written_at - at, 0.0) + job.age_s


def jobs_table(jobs: Sequence[Found]) -> Table:
    """Return a line for each job."""
    table = _table("job", "id", "state", ">step", ">speed", ">left", ">ranks", ">failures", ">checkpoint")
    for job in jobs:
        record, state, position = job.record, state_of(job), job.record.position
        speed, left_s = (record.speed, record.left_s) if state == "running" else (None, None)
        age_s = _age_s(job, record.checkpoint_at)
        table.add_row(
            _text(record.name, "bold"),
            _text(record.id[:8], "dim"),
            _state(job),
            _text(f"{position.done:,}" + ("" if position.total is None else f"/{position.total:,}")),
            _text("-" if speed is None else words.speed(speed, position.unit)),
            _text("-" if left_s is None else duration(left_s)),
            _text(f"{len(record.live):,}"),
            _text(str(record.failures)),
            _text("-" if age_s is None else f"{_coarse(age_s)} ago"),
        )
    return table


def overview(job: Found, rows: int | None, host: str | None = None, width: int = WIDTH) -> RenderableType:
    """Return the view of one job.

    Parameters
    ----------
    rows
        How many lines it may have. If the ranks need more, it shows their hosts, and only the busiest. None: any.
    host
        Show only the ranks of this host.
    width
        How many columns it may have.
    """
    record, slow = job.record, stragglers_of(job.record)
    head = Table.grid(padding=(0, 2))
    head.add_column(style="dim", no_wrap=True, min_width=8)
    head.add_column()
    for label, text in _facts(job, slow):
        head.add_row(label, text)
    ranks = [one for one in record.ranks if host in (None, one.host)]
    room = len(ranks) if rows is None else max(rows - len(Console(width=width).render_lines(head)) - 3, 4)
    tables = [_ranks_table(job, ranks, slow)] if len(ranks) <= room else _digest(job, ranks, slow, room)
    shown = {one.rank for one in ranks}
    times = [one for one in record.task_times if one.rank in shown]
    lines = len(times) if rows is None else room - sum(table.row_count + 3 for table in tables)
    if times and lines > 0:
        tables.append(_tasks_table(times[:lines], record.num_tasks if host is None else len(times)))
    if width < _NARROW:
        tables = [_without(table, _BAR_HEADER, "saves") for table in tables]
    return Group(_title(job), head, *(part for table in tables for part in (Text(), table)))


def _title(job: Found) -> Text:
    record, live = job.record, job.record.live
    hosts = counted(len({one.host for one in live}), "host")
    layout = f"  {counted(len(live), 'rank')} on {hosts}, {counted(record.num_tasks, 'task')}  "
    parts = _text(f"{record.name}  ", "bold"), _state(job), layout, _text(record.command, "dim")
    return Text.assemble(*parts, no_wrap=True, overflow="ellipsis")


def _state(job: Found) -> Text:
    state = state_of(job)
    if job.record.gaps and state == "running":
        return Text("running, NOT PROTECTED", "bold red")
    return Text(f"silent for {_coarse(job.age_s)}" if state == "silent" else state, _STATES.get(state, ""))


def _facts(job: Found, slow: Stragglers | None) -> Iterator[tuple[str, Text]]:
    record = job.record
    yield words.printable(record.position.noun), _progress(job)
    if record.curves:
        yield "logged", _text(newest_as_text(record.curves))
    if record.time.samples:
        yield "time", _text(f"{duration(record.running_s)}: {shares(record.time)}")
    for text in record.gaps:
        yield "", _text(f"NOT PROTECTED: {text}", "bold red")
    yield "snapshot", _saved(job, "boundary", record.snapshot_at)
    if record.checkpoint:
        yield "checkpoint", _saved(job, "checkpoint", record.checkpoint_at)
    if record.checkpoint_failure is not None:
        yield "", _text(f"the last one failed: {record.checkpoint_failure.text}", "red")
    yield "failures", _failures(job)
    if slow is not None:
        yield "slow", _text(str(slow), "bold red")
    if record.ending:
        yield "end", _text(record.ending)


def _progress(job: Found) -> Text:
    record, position = job.record, job.record.position
    parts = [f"{position.done:,}" + ("" if position.total is None else f" of {position.total:,}")]
    parts[0] += f" in {position.name}" if position.name else ""
    if state_of(job) == "running":
        names = [*position.loops[1:], *["inner step"] * len(position.inner)]  # an older record has no names
        for name, (done, total) in zip(names, position.inner, strict=False):
            parts.append(f"{name} {done:,} of {total:,}" if total else f"{name} {done:,}")
        speed, left_s = record.speed, record.left_s
        still_s = record.still_s
        if not position.is_in_loop:
            parts.append("outside of its loops")
        elif still_s > job.silent_after_s and still_s * (speed or 1) > 3:
            parts.append(f"no {position.noun} for {duration(still_s)}")
        elif speed is not None:
            unit = position.noun if 0 < speed < 1 else position.unit  # a name of the program has no known plural
            parts += [words.speed(speed, unit), *([] if left_s is None else [f"{duration(left_s)} left"])]
    text = _text(", ".join(parts))
    if not position.total:
        return text
    done = min(max(_BAR * position.done // position.total, 0), _BAR)
    return Text.assemble(("█" * done, "blue"), ("░" * (_BAR - done), "dim"), " ", text)


def _saved(job: Found, kind: Literal["boundary", "checkpoint"], at: float | None) -> Text:
    if (age_s := _age_s(job, at)) is None:
        return Text("none yet")
    events = [one for one in job.record.events if one.kind == kind]
    parts = [f"{_coarse(age_s)} ago"]
    if events and kind == "checkpoint":
        last = events[-1]
        where = last.where or f"{job.record.position.unit} {last.step:,}"
        parts += [where, f"{size(last.nbytes)} in {duration(last.cost_s)}"]
    elif events:
        parts.append(f"the longest took {duration(max(one.cost_s for one in events))}")
    return _text(", ".join(parts))


def _failures(job: Found) -> Text:
    record = job.record
    text = f"{record.failures}, {duration(record.lost_s)} lost" if record.failures else "none"
    if job.is_relaunching and not record.failures:  # the next launch writes the record
        text = "none before this relaunch"
    for last in [one for one in record.events if one.kind == "failure"][-1:]:
        text += f"; {_coarse(_age_s(job, last.at) or 0)} ago: {last.text.partition('; ')[0]}"
    return _text(text)


def _digest(job: Found, ranks: Sequence[RankRecord], slow: Stragglers | None, room: int) -> list[Table]:
    """Return, for more ranks than there are lines: what they do now, the busiest hosts, and the busiest ranks."""
    live = [one for one in ranks if one.is_live]
    hosts = len({one.host for one in live})
    tables = [_groups_table(job, live, max(room // 5, 2))] if job.runs and room >= 9 else []
    room -= sum(table.row_count + 2 for table in tables)
    if hosts > 1 and room >= 5:
        tables.append(_hosts_table(job, live, slow, (room - 3) // 2))
        room -= tables[-1].row_count + 2
    busiest = sorted(live, key=lambda one: -_computing(_times(job, one)))[: room - 1]
    tables.append(_ranks_table(job, busiest, slow))
    of_all = f"{counted(len(live), 'rank')} on {counted(hosts, 'host')}"
    tables[-1].caption = f"the busiest of {of_all}; see --host NAME or --all"
    return tables


def _groups_table(job: Found, ranks: Sequence[RankRecord], rows: int) -> Table:
    groups: dict[tuple[str, str], list[RankRecord]] = defaultdict(list)
    for one in ranks:
        groups["silent" if _is_silent(job, one) else one.activity, one.line].append(one)
    table = _table(">ranks", "such as", "now")
    ordered = sorted(groups.values(), key=len, reverse=True)
    for some in ordered if len(ordered) <= rows else [*ordered[: rows - 1], ordered[-1]]:  # the rare one may hang
        table.add_row(f"{len(some):,}", str(some[0].rank), _now(job, some[0]))
    return table


def _hosts_table(job: Found, ranks: Sequence[RankRecord], slow: Stragglers | None, rows: int) -> Table:
    on_host: dict[str, list[RankRecord]] = defaultdict(list)
    for one in ranks:
        on_host[one.host].append(one)
    times = {host: sum((_times(job, one) for one in some if one.tasks), Times()) for host, some in on_host.items()}
    table = _table("host", ">ranks", ">memory", _BAR_HEADER, ">computes", ">waits", ">saves")
    for host in sorted(on_host, key=lambda host: -_computing(times[host]))[:rows]:
        memory = size(sum(one.memory_bytes for one in on_host[host]))
        name = _text(host, "bold red" if slow is not None and host in slow.hosts else "")
        table.add_row(name, str(len(on_host[host])), memory, *_shares(times[host]))
    return table


def _ranks_table(job: Found, ranks: Sequence[RankRecord], slow: Stragglers | None) -> Table:
    last_header = "now" if job.runs else ""
    table = _table(">rank", "host", "tasks", ">memory", _BAR_HEADER, ">computes", ">waits", ">saves", last_header)
    marked = set() if slow is None else set(slow.ranks)
    for one in ranks:
        number = Text(str(one.rank), "bold red" if one.rank in marked else "")
        if one.is_live:
            tasks, memory = words.ranges(one.tasks) or "-", size(one.memory_bytes) if one.seen_at else ""
            now = _now(job, one) if job.runs else ""
            table.add_row(number, _text(one.host), tasks, memory, *_shares(_times(job, one)), now)
        else:
            table.add_row(number, _text(one.host), "gone", style="dim")
    return table


def _tasks_table(times: Sequence[TaskTime], of_all: int) -> Table:
    table = _table(">task", ">rank", ">in an epoch", _BAR_HEADER)
    for one in times:
        bar = "█" * round(_BAR * max(one.seconds, 0) / times[0].seconds) if one.seconds <= times[0].seconds > 0 else ""
        table.add_row(str(one.task), str(one.rank), duration(one.seconds), Text(bar, "green"))
    table.caption = f"the slowest of {counted(of_all, 'task')}" if len(times) < of_all else None
    return table


def _now(job: Found, rank: RankRecord) -> Text:
    if _is_silent(job, rank):
        return Text(f"silent for {_coarse(job.record.written_at - rank.seen_at)}" if rank.seen_at else "starts", "red")
    waits_for = rank.waits_for and f" {'for' if ' ' in rank.waits_for else 'in'} {rank.waits_for}"
    verb, line = (_VERBS[rank.activity], _COLORS[rank.activity]), _text(rank.line and f", {rank.line}", "dim")
    return Text.assemble(verb, _text(waits_for), line, no_wrap=True, overflow="ellipsis")


def _is_silent(job: Found, rank: RankRecord) -> bool:
    """Return True if a rank tells nothing, as while it holds the GIL."""
    return job.record.written_at - rank.seen_at > job.silent_after_s


def _times(job: Found, rank: RankRecord) -> Times:
    return rank.recent if job.record.state == "running" else job.record.time_of(rank)


def _computing(times: Times) -> float:
    return times.share(times.computing_s)


def _shares(times: Times) -> list[Text]:
    """Return a bar, and the three shares that it shows. Its parts differ without colors too."""
    if not times.total_s:
        return [Text()] * 4
    parts = [times.share(one) for one in (times.computing_s, times.waiting_s, times.saving_s)]
    ends = [round(_BAR / 2 * sum(parts[:count])) for count in (1, 2, 3)]
    bar = ("█" * ends[0], "green"), ("░" * (ends[1] - ends[0]), "yellow"), ("▒" * (ends[2] - ends[1]), "cyan")
    return [Text.assemble(*bar), *(Text(percent(one)) for one in parts)]


def _table(*headers: str) -> Table:
    """Return a table without lines. A header that begins with ``>`` is aligned to the right."""
    table = Table(
        box=None,
        header_style="bold",
        pad_edge=False,
        collapse_padding=True,
        caption_justify="left",
        caption_style="dim",
        padding=(0, 2),
    )
    for header in headers:
        justify: Literal["left", "right"] = "right" if header.startswith(">") else "left"
        table.add_column(header.removeprefix(">"), justify=justify, no_wrap=header != "now", overflow="ellipsis")
    return table


def _without(table: Table, *headers: str) -> Table:
    kept = [column for column in table.columns if column.header not in headers]
    narrow = _table(*((">" if column.justify == "right" else "") + str(column.header) for column in kept))
    for cells in zip(*(column.cells for column in kept), strict=True):
        narrow.add_row(*cells)
    narrow.caption = table.caption
    return narrow


def _text(text: str, style: str = "") -> Text:
    return Text(printable(text), style)


def _coarse(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 10 else duration(seconds)
