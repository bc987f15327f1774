"""Which host runs which tasks, and where their backups are."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from taskgraph.core.record.model import RankRecord, TaskRanges
from taskgraph.ids import Host, TaskId


class Tasks(NamedTuple):
    """Consecutive tasks, and the host that runs them."""

    start: TaskId
    stop: TaskId
    host: Host


@dataclass(frozen=True, slots=True)
class HostRecord:
    """The ranks of a host, the tasks that its live ranks run, and those that they keep copies of."""

    name: Host
    ranks: tuple[RankRecord, ...]
    tasks: tuple[Tasks, ...]
    backups: tuple[Tasks, ...]

    @property
    def live(self) -> TaskRanges:
        """The numbers of its live ranks."""
        return merged((one.rank, one.rank + 1) for one in self.ranks if one.is_live)

    @property
    def lost(self) -> TaskRanges:
        """The numbers of its other ranks."""
        return merged((one.rank, one.rank + 1) for one in self.ranks if not one.is_live)

    @property
    def memory_bytes(self) -> int:
        """The resident memory of its live ranks."""
        return sum(one.memory_bytes for one in self.ranks if one.is_live)


def hosts_of(ranks: Sequence[RankRecord]) -> list[HostRecord]:
    """Return the hosts, in the order of their first ranks."""
    on_host: dict[Host, list[RankRecord]] = {}
    for rank in ranks:
        on_host.setdefault(rank.host, []).append(rank)
    live = {host: [rank for rank in some if rank.is_live] for host, some in on_host.items()}
    running = {
        host: tuple(Tasks(*pair, host) for pair in merged(pair for rank in some for pair in rank.tasks))
        for host, some in live.items()
    }
    everywhere = sorted(tasks for some in running.values() for tasks in some)

    def backups_on(host: Host) -> tuple[Tasks, ...]:
        pairs = merged(pair for rank in live[host] for pair in rank.backups)
        return tuple(part for pair in pairs for part in _within(everywhere, *pair))

    return [HostRecord(host, tuple(some), running[host], backups_on(host)) for host, some in on_host.items()]


def merged(pairs: Iterable[tuple[int, int]]) -> TaskRanges:
    """Return the same numbers in the fewest ranges."""
    found: list[tuple[int, int]] = []
    for start, stop in sorted(pairs):
        if found and start <= found[-1][1]:
            found[-1] = found[-1][0], max(found[-1][1], stop)
        elif stop > start:
            found.append((start, stop))
    return tuple(found)


def _within(everywhere: Sequence[Tasks], start: TaskId, stop: TaskId) -> Iterator[Tasks]:
    """Return the parts of sorted tasks that lie within a range."""
    at = bisect_right(everywhere, start, key=lambda tasks: tasks.stop)
    while at < len(everywhere) and everywhere[at].start < stop:
        yield Tasks(max(everywhere[at].start, start), min(everywhere[at].stop, stop), everywhere[at].host)
        at += 1
