"""Choose the hosts on which an attempt runs, and estimate whether a relaunch on more ranks is worthwhile.

In this module, a *slot* is a launcher slot: capacity for one rank on a host. The *strength* of a job is the number of
slots that it is meant to have. *Spare* hosts are held in reserve to restore that number.

1. Hosts that had ranks in the last attempt keep them, since they hold the snapshots. Other hosts follow in the given
   order, with spare hosts last.
2. A spare host gets ranks only as a replacement for another host. It also takes that host's position in the rank order,
   so the ranks on the other hosts keep their numbers, and their snapshots need not move.
3. A host on which ranks have died `SUSPECT` times is excluded, if the other hosts have enough slots and hold copies of
   its snapshots.
4. A job is relaunched on more ranks if that would save more time on the remaining steps than the launch takes. It
   is not if moving tasks to its idle ranks gains as much.
"""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from taskgraph.core.protocol.placement import without_node
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.data_classes import dataclass

SUSPECT = 3
"""The number of deaths on a host after which it is replaced by a spare host."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Where the ranks of an attempt run.

    Attributes
    ----------
    ranks_of
        The number of ranks on each host that has any, in the order of the ranks.
    slots
        The number of slots on each reachable host.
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
    """Return True if two names denote the same host, despite a missing domain, a ``user@`` prefix or a node suffix."""
    return bool(same_hosts([name], [other])[name])


def same_hosts(hosts: Iterable[str], names: Iterable[str]) -> dict[str, list[str]]:
    """Return, for each of `hosts`, the `names` that denote it. Like `is_same_host`, without comparing every pair."""
    exact, longer = defaultdict[str, list[str]](list), defaultdict[str, list[str]](list)
    for name in names:
        *shorter, whole = _spellings(name)
        exact[whole].append(name)
        for spelling in shorter:
            longer[spelling].append(name)
    found = {host: _spellings(host) for host in hosts}
    return {host: [name for one in own for name in exact[one]] + longer[own[-1]] for host, own in found.items()}


def _spellings(name: str) -> list[str]:
    """Return the forms of a host name from shortest to longest, such as ``a``, ``a.b`` and ``a.b.c`` for ``a.b.c``."""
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
    """Distribute at most `ranks` ranks over the hosts.

    Parameters
    ----------
    slots
        The number of slots on each reachable host.
    before
        The number of ranks that each host had in the last attempt.
    spares, strength
        The spare hosts, and the number of slots that the job should have. Spare hosts are used only as far as needed to
        reach that number.
    suspects
        The hosts to exclude if the others have enough slots, the worst first.
    needs_all
        Whether exactly `ranks` ranks are required, even if some have to share a slot.
    spreads
        Whether to assign ranks to the hosts round-robin, instead of filling one host after the other.
    """
    usable = {host: slots[host] for host in sorted(slots, key=lambda host: (host not in before, host in spares))}
    usable = {host: usable[host] for host in (*(host for host in before if host in usable), *usable)}
    strength = min(strength, ranks)
    for host in itertools.islice((host for host in suspects if host in usable and host in before), 1):
        # Exclude only one host with snapshots per attempt, because two such hosts may be each other's backups.
        if sum(usable.values()) - usable[host] >= strength:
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
    """Order the hosts as in `before`. New hosts take the positions of hosts that are gone, or else come last."""
    new = (host for host in counts if host not in before)
    order = [host if host in counts else next(new, "") for host in before]
    return {host: counts[host] for host in (*order, *new) if host}


def changes(before: Plan, after: Plan) -> str:
    """Return a message that names the reachable hosts that are now excluded, and the new hosts. Empty if none."""
    left_out = [host for host in before.ranks_of if host in after.slots and host not in after.ranks_of]
    new = [host for host in after.ranks_of if host not in before.ranks_of]
    parts = [f"ranks keep dying on {host}, so it is excluded" for host in left_out]
    more = f" and {len(new) - 6} more" if new[6:] else ""
    expansion = [f"the job expands to {', '.join(new[:6])}{more}"] if new else []
    return "; ".join(parts + expansion)


def load_of(plan: Plan, pulse: Pulse) -> int:
    """Return how many of the job's tasks would share the busiest slot under `plan`."""
    workers = max(1, plan.ranks // pulse.ranks_per_worker)
    return -(-pulse.tasks // workers) * plan.crowding


def gain_s(pulse: Pulse, load: int, *, trusts_model: bool) -> float:
    """Return how many seconds sooner the job would finish with `load` tasks on its busiest slot. 0 if not yet known.

    Parameters
    ----------
    trusts_model
        Whether to assume that the time per step is proportional to the load, until the current time per step has been
        measured. The assumption fails if ranks share cores, because fewer ranks may then be just as fast.
    """
    ledger = pulse.ledger
    now_s = ledger.current_step_s or (ledger.step_s * ledger.slowdown if trusts_model else 0.0)
    then_s = ledger.step_s * load / ledger.best_load
    # If the total number of steps is unknown, guess that as many remain as have been done.
    left = pulse.steps_left if pulse.steps_left is not None else ledger.steps or 0
    return max(left * (now_s - then_s), 0.0) if load < min(ledger.load, pulse.load_after_move or ledger.load) else 0.0
