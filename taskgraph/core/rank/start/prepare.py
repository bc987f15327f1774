"""Prepare a job for its first epoch.

Before a job can survive a failure, it needs a layout of tasks on ranks, a directory and a keeper on each host, and a
first decision in etcd. This module creates them. All ranks call the functions that take a communicator together.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.host.keeper_spec import EtcdPart, KeeperSpec, program_id
from taskgraph.core.engine.host.roster import add_rank
from taskgraph.core.engine.keeper.guard import start_keeper, wait_while_keeper_starts
from taskgraph.core.engine.site import ROOT, Site, from_all, together
from taskgraph.core.etcd import bridge as etcd_bridge
from taskgraph.core.protocol import crowds, etcd_keys
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.etcd_keys import host_of
from taskgraph.core.protocol.placement import Layout, Placed, assign, workers_among
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.core.rank.start import inheritance
from taskgraph.core.rank.start.etcd import own_etcd
from taskgraph.core.rank.start.skipped_jobs import forget_if_displaced
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.launcher import launchers, returns_0_without_daemon, returns_0_without_ranks
from taskgraph.core.system.mpi_files import mpi_files
from taskgraph.core.system.origin import source_files
from taskgraph.core.system.processes import Process
from taskgraph.core.system.rank_status import RankStatusTable, hold_lifeline
from taskgraph.core.system.surroundings import environment_of
from taskgraph.core.system.waiter.fork import is_plain_launch
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Host, Rank

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.etcd.client import EtcdCoordinator
    from taskgraph.core.etcd.watch import View

log = logging.getLogger(__name__)


def placed_by_user(communicator: Intracomm, definition: JobDefinition, site: Site) -> Placed:
    """Return the user's placement of the tasks. Only the root computes it, since ranks may disagree on the weights."""
    config = definition.config
    workers = workers_among(communicator.size, config.backups_on(site.hosts), config.placement)
    own = together(communicator, lambda: definition.place(workers) if communicator.rank == ROOT else None)
    placed: Placed = communicator.bcast(own, root=ROOT)
    return placed


def lay_out(config: Config, site: Site, primaries: Sequence[Rank] = ()) -> Layout:
    """Assign tasks to ranks. Warn, on the root, if there are fewer backups than configured."""
    layout = assign(config.num_tasks, site.hosts, config.backups_on(site.hosts), config.placement, primaries)
    if site.rank == ROOT:
        warn_of_few_copies(config, layout)
    return layout


def warn_of_few_copies(config: Config, layout: Layout) -> None:
    """Warn if there are too few ranks for the configured number of backups."""
    fewest = layout.fewest_backups()
    if fewest < (config.backups or 0):
        log.warning(
            "there are too few ranks for backups=%d: at least one task has %s",
            config.backups,
            f"only {fewest}" if fewest else "none",
        )


def prepare_host(
    communicator: Intracomm, config: Config, site: Site, launch_id: str
) -> tuple[HostDir, Mapping[Host, InheritedSnapshots]]:
    """Make the directory of each host, start its keeper, and add this rank to the directory.

    Returns
    -------
    HostDir, mapping of Host to InheritedSnapshots
        The directory of this host, and the snapshots that each host holds from earlier attempts.

    Raises
    ------
    StartFailed
    """
    first = site.local[0]

    def make() -> str:
        if site.rank != first:
            return ""
        if site.attempt is not None and site.attempt.number:
            inheritance.remove_cancelled(site.host, site.attempt)
        directory = HostDir.create(config.name, site.attempt_id, site.host_index)
        RankStatusTable.create(directory.rank_status, len(site.local)).close()
        start_keeper(directory, _spec(config, site, launch_id))
        return os.fspath(directory.path)

    path = from_all(communicator, together(communicator, make))[first]

    def wait_for_turn() -> None:
        """Do the work that is possible while the previous attempt still runs, then wait until it has paused."""
        etcd_bridge.load()
        if site.attempt is not None and site.attempt.is_held:
            if site.rank == ROOT and not config.etcd:
                own_etcd(HostDir.open(path), config)
            if site.rank == site.machines.index(site.machines[site.rank]):
                site.attempt.wait_until_released()

    def fill() -> InheritedSnapshots | None:
        """On the host's first rank, inherit or create the slots and commit records. Return what was inherited."""
        if site.rank != first:
            return None
        directory = HostDir.open(path)
        if site.attempt is not None and site.attempt.number and config.other_ranks:
            inheritance.remove_of_other_ranks(site.host, site.attempt, len(site.hosts))
        if site.attempt is not None and is_displaced:
            inheritance.remove_of_job(site.host, site.attempt)
        found = None if site.attempt is None else inheritance.inherit(directory, site.host, site.attempt)
        if not directory.slots.exists():
            SlotDir.create(directory.slots)
        CommitRecords.create(directory.commits, len(site.local))
        if found is not None:
            inheritance.pass_on(directory, found.commit_point)
        return found

    is_displaced = False
    if site.attempt is not None and site.attempt.number:
        together(communicator, wait_for_turn)
        if site.attempt.job:
            is_displaced = any(from_all(communicator, site.index == 0 and forget_if_displaced(site.attempt)))
    everywhere = from_all(communicator, together(communicator, fill))

    def join() -> HostDir:
        directory = HostDir.open(path)
        hold_lifeline(directory.rank_status, site.index)
        add_rank(directory, site.index, Process.current(), mpi_files(os.environ))
        return directory

    inherited = {host: found for host, found in zip(site.hosts, everywhere, strict=True) if found is not None}
    return together(communicator, join), inherited


def _spec(config: Config, site: Site, launch_id: str) -> KeeperSpec:
    launched_by = launchers(Process.current())
    is_unwatched = site.attempt is None and not is_plain_launch()  # neither a supervisor nor waiters watch the ranks
    is_whole_job = len(site.local) == len(site.hosts)
    hides_loss = site.attempt is None and site.machine_count > 1 and returns_0_without_daemon(launched_by, os.environ)
    return KeeperSpec(
        job=config.name,
        attempt_id=site.attempt_id,
        host=site.host,
        ranks=site.local,
        backups=config.backups_on(site.hosts),
        placement=config.placement,
        needs=config.needs,
        lease_s=crowds.lease_s(config.lease_s, len(site.hosts)),
        job_ranks=len(site.hosts),
        abort_grace_s=config.abort_grace_s,
        etcd_lost_after_s=config.etcd_lost_after_s,
        launcher=launched_by,
        supervised=None if site.attempt is None else site.attempt.encode(),
        writes_checkpoints=config.checkpoint is not None,
        has_default_checkpoint=config.has_default_checkpoint,
        ends_launcher=is_unwatched and is_whole_job and returns_0_without_ranks(launched_by, os.environ),
        session=os.environ.get("PMIX_SERVER_TMPDIR", "") if hides_loss else "",
        supervisor=None if site.attempt is None else site.attempt.supervisor(),
        etcd=_etcd_part(config, site),
        several_machines=site.machine_count > 1,
        launch_id=launch_id,
        program=program_id(config.name, environment_of(dict(source_files(["__main__"])).values(), "")),
    )


def _etcd_part(config: Config, site: Site) -> EtcdPart:
    if config.etcd:
        return "none"
    if site.machines[site.rank] != site.machines[ROOT]:
        return "elsewhere"
    return "serve" if site.host == site.hosts[ROOT] else "stand by"


def begin(
    communicator: Intracomm,
    config: Config,
    site: Site,
    directory: HostDir,
    coordinator: EtcdCoordinator,
    decision: Decision,
    newest: Name | None,
) -> Decision:
    """Write the first decision to etcd once every host holds its lease. Return the decision.

    Only the root reads the job's keys from etcd. The watches of all ranks and keepers start from the root's view of
    them.

    Parameters
    ----------
    newest
        The newest complete checkpoint, from which later generations may have to resume.

    Raises
    ------
    StartFailed
    """

    def wait_for_keeper() -> None:
        if site.index == 0:
            wait_while_keeper_starts(directory, directory.keeper_ready)

    def write() -> View | None:
        if site.rank != ROOT:
            return None
        before = _wait_for_hosts(coordinator, set(site.hosts), config.etcd_timeout_s)
        first = etcd_keys.begin_generation(decision, newest)
        coordinator.write({**first.entries, etcd_keys.STARTED: before.encode()}, absent=first.absent)
        return coordinator.view()

    together(communicator, wait_for_keeper)
    coordinator.watch_from(communicator.bcast(together(communicator, write), root=ROOT), crowds.turn_s(site.rank))
    if site.attempt is not None:
        site.attempt.resumed(decision.boundary, decision.why)
    return decision


def _wait_for_hosts(coordinator: EtcdCoordinator, hosts: set[Host], timeout_s: float) -> View:
    """Wait until every keeper holds its lease, and return the job's keys. A host without a lease would count as lost.

    The timeout starts again whenever another keeper connects.
    """
    deadline, fewest = time.monotonic() + timeout_s, len(hosts)
    while missing := hosts.difference(map(host_of, (view := coordinator.view()).entries)):
        if len(missing) < fewest:
            deadline, fewest = time.monotonic() + timeout_s, len(missing)
        elif time.monotonic() > deadline:
            names = ", ".join(sorted(missing))
            raise CoordinatorError(
                f"taskgraph's monitor processes on {names} did not connect to etcd within {timeout_s:.1f} s"
            )
        time.sleep(0.005)
    return view
