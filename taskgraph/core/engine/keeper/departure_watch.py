"""End a job in which one rank has left a loop over `taskgraph.steps` while the others have not.

The keeper does this because all ranks may be waiting in a library that holds the GIL. While the ranks make progress, it
only reads their counters. Once they stand still, it compares the counters with the latest departure from a loop on any
host, which the keepers share through etcd.
"""

from __future__ import annotations

import linecache
from collections.abc import Mapping

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.engine.host.stacks import dump_stacks
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.departures import Counters, Departure
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.stacks import threads_of
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.processes import Process, print_for
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.ids import Rank
from taskgraph.notices import notice

LOOK_S = 1.0
PATIENCE_S = 4.0
"""How long a mismatch must last before it ends the job, in seconds. Until then, the ranks may report it themselves when
they next synchronize."""


class DepartureWatch:
    """The periodic task of a keeper's sidecar that looks for ranks stranded in a loop."""

    needs_etcd = True

    def __init__(self, directory: HostDir, spec: KeeperSpec, status: RankStatusTable) -> None:
        self._directory, self._spec, self._status = directory, spec, status
        self._ranks: Mapping[Rank, Counters] = {}
        self._departure: Departure | None = None
        self._since, self._patience_s = 0.0, PATIENCE_S

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Check the counters of the ranks, and end the job if one of them can never continue."""
        ranks = self._counters()
        has_begun = any(one.meetings for one in ranks.values())
        departure = self._last_departure(coordinator) if ranks == self._ranks and has_begun else None
        if departure is None or departure != self._departure:
            self._ranks, self._departure, self._since, self._patience_s = ranks, departure, now, PATIENCE_S
        elif now - self._since >= self._patience_s + (self._spec.lease_s if departure.is_by_exception else 0):
            self._patience_s *= 2  # back off, so that a rank that is merely slow gets few signals
            self._judge(coordinator, departure)
        return LOOK_S

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""

    def _counters(self) -> dict[Rank, Counters]:
        return {rank: Counters(*self._status.counters(at)) for at, rank in enumerate(self._spec.ranks)}

    def _last_departure(self, coordinator: Coordinator) -> Departure | None:
        own, value = Departure.last_of(self._ranks), coordinator.read(etcd_keys.DEPARTURE).get(etcd_keys.DEPARTURE)
        known = None if value is None else Departure.decode(value)
        if own.at.left <= (0 if known is None else known.at.left):
            return known
        coordinator.write({etcd_keys.DEPARTURE: own.encode()})
        return own

    def _judge(self, coordinator: Coordinator, departure: Departure) -> None:
        ranks = self._spec.ranks
        living = {entry.index: entry.process for entry in read_roster(self._directory) if not entry.left}
        for index, process in living.items():
            if departure.is_passed_by(self._ranks[ranks[index]]):
                return _end_job(coordinator, departure.describe(ranks[index], "has continued the loop"), process)
        in_step = {index: one for index, one in living.items() if departure.is_in_step_of(self._ranks[ranks[index]])}
        dumps = dump_stacks(self._directory, in_step) if in_step else {}
        if self._counters() != self._ranks:  # the ranks have moved on, so the stacks may be from a later step
            return None
        for index, dump in dumps.items():
            for stack in threads_of(dump):
                if departure.is_missed_at(stack, linecache.getline):
                    does = f"is still in the last of those steps, in line {stack[-1].line} of {stack[-1].file}"
                    return _end_job(coordinator, departure.describe(ranks[index], does), living[index])
        return None


def _end_job(coordinator: Coordinator, why: str, waiting: Process) -> None:
    """End the job, and print the reason on behalf of the waiting rank, which may be unable to do so."""
    write = etcd_keys.end_job(Ending(status=1, message=why))
    if coordinator.write({**write.entries, etcd_keys.PRINTED_BY: b""}, absent=write.absent):
        print_for(waiting, notice(why))
