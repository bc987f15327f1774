"""Name the ranks or hosts that keep the others waiting.

All ranks make the same steps, so a slow one does not fall behind: it computes for a larger share of the time, and the
others wait for the rest. The shares come from samples, so a difference counts only if chance does not explain it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from statistics import median_low

from taskgraph.core.record.model import RankRecord, Times
from taskgraph.core.record.words import percent, several
from taskgraph.data_classes import dataclass
from taskgraph.ids import Host, Rank

SLOWER = 1.15
"""The smallest ratio of a straggler's compute time to that of the median rank."""
WAITING = 0.08
"""The others lose at least this share of their time to it."""
SIGMAS = 3.6
"""The smallest difference in standard deviations. It is raised for many ranks, since one of them is always the last."""
FEWEST_SAMPLES = 20
SAME_PERIOD = 0.85
"""Ranks are compared over a whole run if the shorter of their times with tasks is at least this share of the longer."""


@dataclass(frozen=True, slots=True)
class Stragglers:
    """Ranks that keep the others waiting.

    Attributes
    ----------
    ranks
        The slowest first.
    hosts
        The hosts with several ranks of which at least three quarters are among them.
    alone
        Those of `ranks` that are on none of these hosts.
    where
        The host of the slowest rank.
    slower
        How many times as long the slowest one computes as the median rank. Infinite if that does not compute at all.
    waiting
        The share of its time that the median of the other ranks waits.
    tasks, usual_tasks
        The number of tasks of the slowest rank, and of the median rank.
    """

    ranks: tuple[Rank, ...]
    hosts: tuple[Host, ...]
    alone: tuple[Rank, ...]
    where: Host
    slower: float
    waiting: float
    tasks: int
    usual_tasks: int

    def __str__(self) -> str:
        """Return one sentence for the user."""
        named = [several(noun, some) for noun, some in (("host", self.hosts), ("rank", self.alone)) if some]
        is_one = len(self.hosts) + len(self.alone) == 1
        who = " and ".join(named) + (f" on host {self.where}" if is_one and self.alone else "")
        if self.slower < 2:
            longer = f"{percent(self.slower - 1)} longer"
        else:
            longer = f"{self.slower:.1f} times as long" if self.slower < 20 else "over 20 times longer"
        how = f"it computes {longer}" if is_one else f"the slowest computes {longer}"
        load = f", with {self.tasks} tasks in place of {self.usual_tasks}" if self.tasks > self.usual_tasks else ""
        waits = f"they wait {percent(self.waiting)} of the time"
        return f"{who} keep{'s' if is_one else ''} the others waiting: {how}{load}, and {waits}"


def find_stragglers(ranks: Sequence[RankRecord], *, recent: bool = False) -> Stragglers | None:
    """Return the ranks that keep the others waiting, or None if there are none, or too few samples to tell.

    Parameters
    ----------
    recent
        Whether to judge by the last seconds, and not by the whole run.
    """
    working = {one.rank: one for one in ranks if one.is_live and one.tasks}
    if working and not recent:  # a spare that took over late has missed the time in which all waited for another rank
        usual_s = median_low(one.sampled.total_s for one in working.values())
        working = {rank: one for rank, one in working.items() if _are_close(one.sampled.total_s, usual_s)}
    times = {rank: _without_loss(one.recent if recent else one.sampled) for rank, one in working.items()}
    times = {rank: one for rank, one in times.items() if one.samples >= FEWEST_SAMPLES and one.total_s > 0}
    if len(times) < 2:
        return None
    shares = {rank: one.share(one.computing_s) for rank, one in times.items()}
    usual, samples = median_low(shares.values()), median_low(one.samples for one in times.values())
    slow = {
        rank for rank, share in shares.items() if _stands_out(share, times[rank].samples, usual, samples, len(times))
    }
    waiting = median_low(one.share(one.waiting_s) for rank, one in times.items() if rank not in slow)
    if not slow or waiting < WAITING:
        return None
    slowest = sorted(slow, key=lambda rank: (-shares[rank], rank))
    on_host = Counter(working[rank].host for rank in times)
    slow_on_host = Counter(working[rank].host for rank in slowest)
    hosts = {host: None for host, count in slow_on_host.items() if count > 1 and 4 * count >= 3 * on_host[host]}
    return Stragglers(
        ranks=tuple(slowest),
        hosts=tuple(hosts),
        alone=tuple(rank for rank in slowest if working[rank].host not in hosts),
        where=working[slowest[0]].host,
        slower=shares[slowest[0]] / usual if usual else math.inf,
        waiting=waiting,
        tasks=working[slowest[0]].num_tasks,
        usual_tasks=median_low(working[rank].num_tasks for rank in times),
    )


def _are_close(one_s: float, other_s: float) -> bool:
    return min(one_s, other_s) >= SAME_PERIOD * max(one_s, other_s)


def _without_loss(times: Times) -> Times:
    return Times(times.computing_s, times.waiting_s, times.saving_s, 0.0, times.samples)


def _stands_out(share: float, samples: float, usual: float, usual_samples: float, ranks: int) -> bool:
    if share < SLOWER * usual or share - usual < WAITING:
        return False
    pooled = (share + usual) / 2
    deviation = math.sqrt(pooled * (1 - pooled) * (1 / samples + 1 / (usual_samples * max(ranks / 2, 1))))
    return share - usual > deviation * math.sqrt(SIGMAS**2 + 2 * math.log(ranks))
