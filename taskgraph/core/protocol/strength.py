"""On which hosts an attempt runs, and when it pays to launch a job again on more processes.

1. Hosts that have ranks keep them, since they hold the snapshots. Others follow in their order, the spare ones last.
2. A spare host gets ranks only in place of another host. It takes that place in the order of the ranks too, so the
   ranks of the other hosts keep their numbers, and their states stay where they are.
3. A host whose ranks have died `SUSPECT` times is left out, if the others have room and copies of its snapshots.
4. A job is launched again if its remaining steps would gain more time than the launch takes.
"""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from taskgraph.core.protocol.placement import without_node
from taskgraph.core.protocol.pulse import Pulse

SUSPECT = 3
"""After so many deaths on a host, a spare one takes its place."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Where the ranks of an attempt run.

    Attributes
    ----------
    ranks_of
        The number of ranks on each host that has any, in the order of the ranks.
    slots
        The slots of each host that answers.
    """

    ranks_of: Mapping[str, int]
    slots: Mapping[str, int]

    @property
    def ranks(self) -> int:
        """The number of ranks."""
        return sum(self.ranks_of.values())

    @property
    def capacity(self) -> int:
        """The number of ranks that can run at a time."""
        return sum(min(ranks, self.slots[host]) for host, ranks in self.ranks_of.items())

    @property
    def crowding(self) -> int:
        """The largest number of ranks that share a slot."""
        return max((-(-ranks // self.slots[host]) for host, ranks in self.ranks_of.items()), default=1)


def is_same_host(name: str, other: str) -> bool:
    """Return True if two names mean one host. One of them may lack the domain, or have a user or a node."""
    return bool(same_hosts([name], [other])[name])


def same_hosts(hosts: Iterable[str], names: Iterable[str]) -> dict[str, list[str]]:
    """Return for each host the names that mean it (`is_same_host`), without comparing each pair."""
    exact, longer = defaultdict[str, list[str]](list), defaultdict[str, list[str]](list)
    for name in names:
        *shorter, whole = _spellings(name)
        exact[whole].append(name)
        for spelling in shorter:
            longer[spelling].append(name)
    found = {host: _spellings(host) for host in hosts}
    return {host: [name for one in own for name in exact[one]] + longer[own[-1]] for host, own in found.items()}


def _spellings(name: str) -> list[str]:
    """Return a name with none of its domain, with more and more of it, and with all."""
    return list(itertools.accumulate(without_node(name).rpartition("@")[2].lower().split("."), "{}.{}".format))


def place(
    slots: Mapping[str, int],
    ranks: int,
    *,
    before: Mapping[str, int],
    spares: Collection[str] = (),
    strength: int = 0,
    suspects: Iterable[str] = (),
    needs_all: bool = False,
    spreads: bool = False,
) -> Plan:
    """Place at most `ranks` ranks.

    Parameters
    ----------
    slots
        The slots of each host that answers.
    before
        The number of ranks that each host had in the last attempt.
    spares, strength
        Spare hosts are used as long as the others have fewer slots than `strength`.
    suspects
        The hosts to leave out if there is room, the worst first.
    needs_all
        Whether there have to be `ranks` ranks, even if they share slots.
    spreads
        Whether to give ranks to the hosts in turn. If not, one host is filled after the other.
    """
    usable = {host: slots[host] for host in sorted(slots, key=lambda host: (host not in before, host in spares))}
    usable = {host: usable[host] for host in (*(host for host in before if host in usable), *usable)}
    strength = min(strength, ranks)
    for host in itertools.islice((host for host in suspects if host in usable and host in before), 1):
        if sum(usable.values()) - usable[host] >= strength:  # only one at a time: two may be each other's backups
            del usable[host]
    for host in [host for host in suspects if host in usable and host not in before]:
        if sum(usable.values()) - usable[host] >= strength:
            del usable[host]
    for host in reversed([host for host in usable if host in spares and host not in before]):
        if sum(usable.values()) - usable[host] >= strength:
            del usable[host]
    counts = {host: min(before.get(host, 0), room) for host, room in usable.items()}
    left = ranks - sum(counts.values())
    while left > 0 and (free := [host for host in usable if counts[host] < usable[host]]):
        for host in free[:left] if spreads else free:
            more = 1 if spreads else min(left, usable[host] - counts[host])
            counts[host], left = counts[host] + more, left - more
    crowding = [((counts[host] + 1) / room, at, host) for at, (host, room) in enumerate(usable.items())]
    heapq.heapify(crowding)
    for _ in range(left if needs_all and usable else 0):
        _, at, host = crowding[0]
        counts[host] += 1
        heapq.heapreplace(crowding, ((counts[host] + 1) / usable[host], at, host))
    return Plan(_in_order({host: count for host, count in counts.items() if count}, before), slots)


def _in_order(counts: Mapping[str, int], before: Collection[str]) -> dict[str, int]:
    """Put new hosts into the gaps that others have left, and the rest of them last."""
    new = (host for host in counts if host not in before)
    order = [host if host in counts else next(new, "") for host in before]
    return {host: counts[host] for host in (*order, *new) if host}


def changes(before: Plan, after: Plan) -> str:
    """Say which hosts are left out although they answer, and which are new. Empty if there are none."""
    left_out = [host for host in before.ranks_of if host in after.slots and host not in after.ranks_of]
    new = [host for host in after.ranks_of if host not in before.ranks_of]
    parts = [f"ranks keep dying on {host}, so it is excluded" for host in left_out]
    more = f" and {len(new) - 6} more" if new[6:] else ""
    return "; ".join(parts + [f"the job expands to {', '.join(new[:6])}{more}"] * bool(new))


def load_of(plan: Plan, pulse: Pulse) -> int:
    """Return how many tasks of a job would share the busiest slot."""
    workers = max(1, plan.ranks // pulse.ranks_per_worker)
    return -(-pulse.tasks // workers) * plan.crowding


def gain_s(pulse: Pulse, load: int, *, trusts_model: bool) -> float:
    """Return how much sooner a job would end with another load, in seconds. 0 if that is not known yet.

    Parameters
    ----------
    trusts_model
        Whether steps count as slower before that was measured. If ranks share cores, fewer of them may be as fast.
    """
    ledger = pulse.ledger
    now_s = ledger.current_step_s or (ledger.step_s * ledger.slowdown if trusts_model else 0.0)
    then_s = ledger.step_s * load / ledger.best_load
    left = pulse.steps_left if pulse.steps_left is not None else ledger.steps or 0  # as many again, for all we know
    return max(left * (now_s - then_s), 0.0) if load < ledger.load else 0.0
