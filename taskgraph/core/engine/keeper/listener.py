"""How a keeper responds to the events that its sidecar receives."""

from __future__ import annotations

import contextlib
import json
import threading

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import RosterEntry, read_roster
from taskgraph.core.engine.host.stacks import read_stacks
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.etcd_keys import STACKS, Checkpoints, JobRequest, request_key
from taskgraph.core.protocol.failover import Failover
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.tombstone import Tombstone
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.processes import alive
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Rank


class KeeperListener:
    """The `RecoveryListener` of a keeper. It tells the supervisor about deaths, and answers requests for stacks."""

    def __init__(self, directory: HostDir, spec: KeeperSpec, coordinator: Coordinator, failover: Failover) -> None:
        self._directory, self._spec, self._coordinator, self._failover = directory, spec, coordinator, failover

    def on_decision(self, decision: Decision, history: History) -> None:
        """Do nothing."""

    def on_tombstone(self, tombstone: Tombstone) -> None:
        """Record a death."""
        attempt, decision, rank = self._spec.attempt, self._failover.newest, tombstone.ranks[0]
        if attempt is not None and decision is not None and rank in decision.host_of and not self._failover.over:
            attempt.died(rank, decision.host_of[rank])

    def on_request(self, request: JobRequest) -> None:
        """Write the stacks of the ranks to etcd, if somebody asks for them."""
        # In a new thread: a rank may take seconds, and this thread must keep renewing the lease.
        if request is JobRequest.STACKS:
            threading.Thread(target=self._tell_stacks, name="taskgraph-stacks", daemon=True).start()

    def _tell_stacks(self) -> None:
        key, ranks_of = request_key(JobRequest.STACKS), dict[str, list[Rank]]()
        with contextlib.suppress(TaskgraphError, OSError):
            token = self._coordinator.read(key).get(key, b"").decode()
            living = {entry.index: entry.process for entry in read_roster(self._directory) if _runs(entry)}
            for index, stack in read_stacks(self._directory, living).items():
                ranks_of.setdefault(stack, []).append(self._spec.ranks[index])
            self._coordinator.write({f"{STACKS}{self._spec.host}": json.dumps([token, ranks_of]).encode()})

    def exit_as_dead(self, tombstone: Tombstone, status: int) -> None:
        """Do nothing: a keeper has no rank."""

    def on_checkpoint(self, record: Checkpoints) -> None:
        """Do nothing: only ranks write checkpoints."""


def _runs(entry: RosterEntry) -> bool:
    return not entry.left and alive(entry.process)
