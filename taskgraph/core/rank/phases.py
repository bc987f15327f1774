"""The phases in which a rank starts its job. `taskgraph.core.rank.rank.run_rank` calls them in order.

The phases are a sequence of MPI collectives, and no failure can be recovered from until they are complete. A rank that
raised an error on its own would leave the others waiting in the next collective. So every operation that can fail runs
inside `together`, which raises `StartFailed` on all ranks if the operation fails on any.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.checkpoints.heartbeat import open_heartbeat
from taskgraph.core.definition import JobDefinition, JoinedRanks
from taskgraph.core.engine.host.left_snapshots import RescueOrder
from taskgraph.core.engine.host.roster import leave
from taskgraph.core.engine.site import ROOT, Site, StartFailed, conclude, from_all, meet, together
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.board import EtcdBoard
from taskgraph.core.etcd.client import EtcdCoordinator
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.core.rank.account import open_ledger
from taskgraph.core.rank.main_rank import MainRank
from taskgraph.core.rank.observer import Observer
from taskgraph.core.rank.start.etcd import find_etcd
from taskgraph.core.rank.start.handover import hand_over
from taskgraph.core.rank.start.prepare import begin, lay_out, placed_by_user, prepare_host
from taskgraph.core.rank.start.rescue_order import explain_restart, permit_rescue
from taskgraph.core.rank.start.resume_point import find_resume_point
from taskgraph.core.rank.sweeper.of_ranks import SWEEPERS
from taskgraph.core.rank.threads.agreement import JobThreads
from taskgraph.core.rank.warning_claims import WarningClaims
from taskgraph.core.snapshots.slot_space import room_of_host
from taskgraph.core.system import ucx, ulfm_settings
from taskgraph.core.system.driver_source import shown_command
from taskgraph.core.system.fingerprints import is_unchanged
from taskgraph.core.system.launcher import warn_of_lost_daemons, warn_of_mortality
from taskgraph.core.system.mpi import may_use_uct, require_threads
from taskgraph.core.system.mpi_settings import effective
from taskgraph.core.system.network import lost_to_ulfm
from taskgraph.core.system.once import share_among_hosts
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.survival import has_ulfm, is_over_ucx
from taskgraph.core.system.survivors import Survivors
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.core.watch.record_place import RecordPlace
from taskgraph.errors import UsageError

if TYPE_CHECKING:
    from taskgraph.core.stored.stored_run import StoredRun

log = logging.getLogger(__name__)


class RankStart:
    """A rank's startup state. Each phase is a method that adds attributes for later phases and for the running job."""

    def __init__(
        self, definition: JobDefinition, observer: Observer, stored: StoredRun | None, survivors: Survivors
    ) -> None:
        self.definition, self.observer, self.survivors, self.stored = definition, observer, survivors, stored
        self.communicator = survivors.communicator

    def meet_ranks(self, attempt: SupervisedAttempt | None, job: int) -> None:
        """Find out on which hosts the ranks run, and warn about failures that this launch cannot survive."""
        communicator, config = self.communicator, self.definition.config
        needs_threads = self.definition.calls_mpi == "from their own threads"
        site = self.site = meet(communicator, config, attempt, job)
        obstacle = waiter.agree(from_all(communicator, waiter.report()))
        if site.rank == ROOT:
            warn_of_mortality(communicator.size, os.environ, shown_command(sys.orig_argv), config.needs, obstacle)
            # Programs that do not recover in place need no second warning: they have just been told to use `taskgraph
            # run`.
            if config.needs.recovers_in_place and not job:
                has_option = not waiter.is_plain_launch()
                warn_of_lost_daemons(
                    communicator.size,
                    site.machine_count,
                    os.environ,
                    shown_command(sys.orig_argv),
                    has_ft_option=has_option,
                )
                if obstacle is None:
                    _warn_of_settings(site, communicator.size)
            _warn_of_network(site)
        if needs_threads and communicator.size > 1:
            together(communicator, require_threads)

    def agree_on_job(self, until_end: ExitStack) -> None:
        """Describe the job to the supervisor, and agree on the thread count and on which stored job this one is."""
        definition, site = self.definition, self.site
        is_at_home = site.rank == site.machines.index(site.home)
        if site.attempt is not None and is_at_home:
            site.attempt.defined(definition.identity())
        self._threads = until_end.enter_context(closing(JobThreads(definition, self.communicator, site)))
        if self.stored is not None:
            self.stored.describe(partial(conclude, self.communicator))
        if (attempt := site.attempt) is not None:
            together(self.communicator, lambda: self._compare_launches(attempt) if is_at_home else None)
        definition.agree(self.communicator)

    def _compare_launches(self, attempt: SupervisedAttempt) -> None:
        """Stop if the program has been edited since the launch whose snapshots this one would inherit."""
        files, last = self.definition.files(), attempt.last_files()
        changed = [path for path in differing(last, files, only_common=True) if not is_unchanged(path, last[path])]
        config, stored = self.definition.config, self.stored
        facts = (stored and stored.number.facts) or self.definition.evidence().facts()
        now = {f"the code of {name} has changed": one.digest for name, one in facts.code.items()}
        now |= {f"{name} had another value": facts.values[name].stable for name in facts.values.keys() - facts.unread}
        if changed and config.resume != "changed" and (found := differing(attempt.last_facts(), now, only_common=True)):
            from taskgraph.core.stored.wording import restarted  # few launches need this module

            raise UsageError(f"job {config.name!r} {restarted(listed(found, '; '), has_store=stored is not None)}")
        attempt.runs_files(files)
        attempt.runs_facts(now)

    @contextmanager
    def enter_host(self, until_keeper: ExitStack) -> Iterator[None]:
        """Join the host's directory, which comes with a keeper and with any snapshots of an earlier attempt."""
        config, site = self.definition.config, self.site
        series = None if self.stored is None else self.stored.evidence.mark
        launch_id = SWEEPERS.agree(self.communicator, config, site, series)
        self.directory, self._inherited = prepare_host(self.communicator, config, site, launch_id)
        until_keeper.close()  # from here on, the keeper cleans up after this rank
        # Even a small earlier job leaves file descriptors in reference cycles. Free them while the keeper is starting.
        if site.job:
            gc.collect()
        try:
            yield
        except StartFailed:
            self.directory.mark_over()
            raise
        finally:
            leave(self.directory, site.index)

    def prepare_for_failures(self) -> None:
        """Install injected faults, and make the preparations for the end of the job that cannot be left until then."""
        config = self.definition.config
        if config.faults or config.proof is not None:
            from taskgraph.core.rank.probes.install import probe

            together(self.communicator, partial(probe, config, self.site, self.directory))
        if config.record is not None:  # report a bad path now, not when the job has finished
            together(self.communicator, partial(RecordPlace.at, config.record, config.name))
        # `MainRank` duplicates the communicator. That is a collective, so it must happen while all ranks are alive.
        self.main = MainRank(self.communicator, self.site) if config.needs.recovers_in_place else None
        if self.main is not None and is_over_ucx(os.environ):
            ucx.exempt(self.communicator, self.main.communicator)

    def claim_name(self, on_host: ExitStack) -> None:
        """Claim the job's name before any checkpoint is read, so that no other run with this name can use it.

        A claim in etcd is not enough, because the other run may have its own etcd. A job with checkpoints therefore
        also keeps a heartbeat file in the checkpoint store.
        """
        communicator, config, site = self.communicator, self.definition.config, self.site
        access = find_etcd(communicator, config, site, self.directory)
        self.coordinator = together(communicator, lambda: _join(config, site, access))
        if len(set(site.hosts)) > 1:
            share_among_hosts(WarningClaims(self.coordinator, site.rank).claim)
        heartbeat = together(communicator, lambda: open_heartbeat(config, site.attempt_id, site.attempt, alone=False))
        self.heartbeat = None if heartbeat is None else on_host.enter_context(closing(heartbeat))

    def choose_resume_point(self) -> None:
        """Decide where the tasks run, and from which state: an earlier attempt, a checkpoint, or the beginning.

        A checkpoint that does not match this program is refused here, before the job could write a newer one.
        """
        communicator, config, site = self.communicator, self.definition.config, self.site
        self._placed = placed_by_user(communicator, self.definition, site)
        layout = lay_out(config, site, self._placed.primaries)
        point = find_resume_point(communicator, config, site, layout, self._inherited, self.heartbeat, self.stored)
        point = self.resume_point = self._threads.settle(point, self.observer.advise)
        if self.heartbeat is not None and (name := point.decision.checkpoint) is not None:
            own = point.decision.layout.primaries_of(site.rank)
            compare = together(communicator, partial(self.definition.resumes, self.heartbeat.store, name, own))
            together(communicator, partial(compare, partial(conclude, communicator)))
            if site.rank == ROOT:
                self.observer.resumes(name, point.where, is_over=point.is_over)

    def publish_first_decision(self) -> None:
        """Write the first decision to etcd, which makes recovery possible.

        Every failover starts from an existing decision, so no sidecar acts on a death before this point.
        """
        communicator, config, site, directory = self.communicator, self.definition.config, self.site, self.directory
        # Tasks are built only after the collectives below, so all ranks of a host measure the same free memory here.
        self.room = room_of_host(directory.slots, len(site.local), site.ranks_here)

        # After a relaunch, a task may be placed on a host that does not hold its snapshot.
        first, self.handed_over = hand_over(communicator, self.resume_point.decision, directory)
        first = replace(first, weights=self._placed.weights) if self._placed.weights else first

        self.board = EtcdBoard(self.coordinator, site.rank)
        self.ledger, self.crowding = open_ledger(communicator, config, site, first)
        self.definition.joined(JoinedRanks(communicator, site.local, directory.path, directory.rank_status, self.board))

        self.decision = begin(communicator, config, site, directory, self.coordinator, first, self.resume_point.newest)
        attempt = site.attempt if site.rank == ROOT else None
        was_interrupted = attempt is not None and attempt.number and (not site.job or attempt.has_begun_before())
        # A relaunch after a pause is not reported: it repeats no work, and the supervisor has already announced it.
        if attempt is not None and was_interrupted and not replace(attempt, number=attempt.number - 1).is_paused:
            self.observer.relaunched(attempt.number, self.decision)

    def arrange_rescue(self) -> None:
        """Prepare sweepers or keepers to save the snapshots if the launch ends early, and report an earlier requeue."""
        config, site, earlier = self.definition.config, self.site, RescueOrder.found_in(self.directory)
        self.has_lost_host = earlier is not None and len(self._inherited) < earlier.hosts
        SWEEPERS.start()
        if site.attempt is None and site.rank == ROOT and site.job == 0:
            explain_restart(config)
        if self.heartbeat is not None and config.check is None:
            permit_rescue(config, site, self.directory, self.heartbeat, self.resume_point)


def _join(config: Config, site: Site, access: EtcdAccess) -> EtcdCoordinator:
    """Claim the name of the job in etcd, and return the client for this rank's sidecar."""
    # The claim uses a separate client with the user's timeout. A sidecar's client times out sooner, and retries.
    if site.rank == ROOT:
        with closing(EtcdCoordinator(access, config.name)) as claim_client:
            claim_client.claim(site.attempt_id)
    return EtcdCoordinator(access.for_sidecar(len(site.hosts), config.lease_s), config.name, site.attempt_id)


def _warn_of_settings(site: Site, ranks: int) -> None:
    """Warn if ULFM runs with settings under which other ranks may not survive a death."""
    if has_ulfm(os.environ) and ranks > 1:
        machines = site.machine_count
        if text := ulfm_settings.warning(
            os.environ, has_several_machines=machines > 1, shares_machines=ranks > machines
        ):
            log.warning("%s", text)


def _warn_of_network(site: Site) -> None:
    """Warn if ULFM runs on a transport that cannot survive a death, or if ULFM replaces a fast network with TCP."""
    if not has_ulfm(os.environ) or site.machine_count == 1:
        return
    if may_use_uct():
        log.warning(
            "Open MPI's settings select btl/uct, with which the other ranks abort some seconds after one has died. "
            "Use 'taskgraph run --no-ulfm', which keeps the fast network, or '--mca btl ^uct' for TCP"
        )
    elif (
        site.attempt is None and (device := lost_to_ulfm(effective(os.environ))) is not None
    ):  # under a supervisor, the user chose ULFM
        log.warning(
            "with --with-ft ulfm messages take TCP in place of %s. 'taskgraph run' keeps that network, and relaunches "
            "the job if a rank dies",
            device,
        )
