"""Runs one rank of a job under MPI: its start, its sidecar and worker, and its exit.

The start is a sequence of collectives, and nothing recovers from a failure until it is over. A rank that raised an
error on its own would leave the others waiting in the next collective. So the steps that can fail run inside
`together`, which raises `StartFailed` on all ranks if they fail on any.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from taskgraph import trace
from taskgraph._native.channel import EpochRunner
from taskgraph._native.exit_guard import exit_on_demand
from taskgraph.checkpoints.catalog import CheckpointCatalog, ResumePoint
from taskgraph.checkpoints.gate import Gate
from taskgraph.checkpoints.heartbeat import HeartbeatWriter, open_heartbeat
from taskgraph.config import Config
from taskgraph.engine.host.left_snapshots import RescueOrder
from taskgraph.engine.host.roster import leave
from taskgraph.engine.host.start_cleanup import starting
from taskgraph.engine.host_snapshots import HostSnapshots
from taskgraph.engine.site import ROOT, Site, StartFailed, conclude, from_all, is_cut_off, lost_ranks, meet, together
from taskgraph.engine.worker.worker import Worker
from taskgraph.etcd.access import EtcdAccess
from taskgraph.etcd.board import EtcdBoard
from taskgraph.etcd.client import EtcdCoordinator
from taskgraph.garbage import while_importing
from taskgraph.ids import Host, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.ending import Ending, JobEnded
from taskgraph.protocol.memory import Room
from taskgraph.protocol.paths import differing
from taskgraph.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.protocol.strides import stride_length
from taskgraph.rank.account import open_ledger
from taskgraph.rank.admission import Admission
from taskgraph.rank.after_job import PROGRAM_END
from taskgraph.rank.background import BackgroundThreads, Shared
from taskgraph.rank.control import RankControl
from taskgraph.rank.end_requests import EndRequests
from taskgraph.rank.error_ending import ending_of_error
from taskgraph.rank.exit import (
    done_with_job,
    end_all_ranks,
    exit_through_mpi,
    exit_without_mpi,
    final_barrier,
    note_finished,
    note_job,
    tell_at_exit,
)
from taskgraph.rank.main_rank import MainRank
from taskgraph.rank.observer import Observer
from taskgraph.rank.start.etcd import find_etcd
from taskgraph.rank.start.handover import hand_over
from taskgraph.rank.start.prepare import begin, lay_out, placed_by_user, prepare_host
from taskgraph.rank.start.rescue_order import explain_restart, permit_rescue
from taskgraph.rank.start.resume_point import find_resume_point
from taskgraph.rank.start.skipped_jobs import note_beginning
from taskgraph.rank.sweeper.of_ranks import SWEEPERS
from taskgraph.rank.threads.agreement import JobThreads
from taskgraph.rank.triage import Triage
from taskgraph.rank.warning_claims import WarningClaims
from taskgraph.snapshots.definition import JobDefinition, JoinedRanks
from taskgraph.snapshots.replicas import HandedOver
from taskgraph.snapshots.slot_space import room_of_host
from taskgraph.system.file_digests import list_changes
from taskgraph.system.host_directory import HostDir
from taskgraph.system.launcher import (
    launchers,
    rank_in,
    survives,
    warn_of_lost_daemons,
    warn_of_mortality,
)
from taskgraph.system.mpi import open_communicator, open_transport, require_threads
from taskgraph.system.mpi_files import remove_own_segments
from taskgraph.system.network import fast_devices, forced_transport, lost_to_ulfm
from taskgraph.system.once import share_among_hosts, sharing_warnings
from taskgraph.system.processes import Process, alive
from taskgraph.system.supervised import SupervisedAttempt
from taskgraph.system.transport import Handlers, Transport
from taskgraph.system.waiter import fork as waiter
from taskgraph.tasks.codec import Codec
from taskgraph.watch.record_place import RecordPlace

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.checkpoints.task_files import TaskFiles
    from taskgraph.checkpoints.writer import CheckpointThread
    from taskgraph.rank.stored_run import StoredRun

log = logging.getLogger(__name__)

_TELL_S = 10.0
"""How long the other ranks wait at most for the one that prints why the job cannot start, in seconds."""

_jobs = itertools.count()
"""The number of the next job that this process starts."""


def run_rank(definition: JobDefinition, observer: Observer, stored: StoredRun | None) -> int:
    """Run this process's rank, and return the status of the job.

    An exception in user code ends the job on every rank. The rank whose ending was the first reports it to the
    observer.
    """
    job = next(_jobs)
    exit_on_demand()
    done_with_job()
    if definition.config.needs.recovers_in_place:
        waiter.need_ulfm()  # before MPI is initialized

    supervised = definition.config.supervised
    attempt = None if supervised is None else replace(SupervisedAttempt.decode(supervised), job=job)
    if attempt is not None:
        attempt.reached()

    # With ULFM over UCX, Open MPI may crash as early as MPI_Comm_dup and leave the other ranks waiting. So this is
    # checked before the first MPI call, and rank 0 is identified by the environment.
    # https://github.com/open-mpi/ompi/blob/v5.0.10/docs/features/ulfm.rst
    if (refusal := _refusal_of_transport()) is not None:
        if attempt is not None:
            attempt.ended(refusal)
        if rank_in(os.environ) == 0:
            observer.failed(refusal)
        else:
            _wait_for_launcher()
        return exit_without_mpi(refusal.status)

    needs_threads = definition.calls_mpi == "from their own threads"
    with _abort_all_on_error(observer, attempt) as waiting, ExitStack() as until_end, ExitStack() as until_keeper:
        until_end.enter_context(sharing_warnings(job))
        until_keeper.enter_context(starting(os.environ))
        with definition.while_meeting():
            communicator = open_communicator(is_first=job == 0, needs_threads=needs_threads)
        note_job()
        waiting.append(communicator)

        try:
            site = meet(communicator, definition.config, attempt, job)
            obstacle = None if attempt is not None else waiter.agree(from_all(communicator, waiter.report()))
            if site.rank == ROOT:
                warn_of_mortality(communicator.size, os.environ, sys.orig_argv, definition.config.needs, obstacle)
                if definition.config.needs.recovers_in_place:  # the others have just been sent to `taskgraph run`
                    has_option = not waiter.is_plain_launch()
                    warn_of_lost_daemons(
                        communicator.size, site.machine_count, os.environ, sys.orig_argv, has_ft_option=has_option
                    )
                _warn_of_slow_network(site, needs_threads=needs_threads)
            if needs_threads and communicator.size > 1:
                together(communicator, require_threads)

            if attempt is not None and site.rank == site.machines.index(site.home):
                attempt.defined(definition.identity())
                _note_program(attempt, definition.files())
            threads = until_end.enter_context(closing(JobThreads(definition, communicator, site)))
            if stored is not None:
                stored.describe(partial(conclude, communicator))
            definition.agree(communicator)
            series = None if stored is None else stored.evidence.mark
            launch_id = SWEEPERS.agree(communicator, definition.config, site, series)
            directory, inherited = prepare_host(communicator, definition.config, site, launch_id)
            until_keeper.close()  # from now on the keeper cleans up
            if job:  # while the keeper starts. Even a small job leaves descriptors in reference cycles
                gc.collect()
            try:
                return _run(definition, observer, communicator, site, directory, inherited, threads, stored)
            except StartFailed:
                directory.mark_over()
                raise
            finally:
                leave(directory, site.index)
        except StartFailed as error:
            ending = Ending(status=1, message=f"the job could not start: {error}", rank=error.rank)
            # A rank that has outlived a failed launch starts alone, and the next launch has the same number.
            if attempt is not None and not (attempt.number and is_cut_off()):
                attempt.ended(ending)
            if communicator.rank == error.rank:
                observer.failed(ending)

            # Under the launcher of another MPI, every process believes that it is the only rank. That launcher may kill
            # them all when the first one exits, before they have cleaned up.
            if communicator.size == 1:
                remove_own_segments(os.environ)
            return 1
        except Exception as error:
            lost = lost_ranks(error, communicator)
            if not lost:
                raise
            until_keeper.close()
            remove_own_segments(os.environ)  # now: the launcher may kill all ranks as soon as one exits
            first_survivor = min(set(range(communicator.size)) - set(lost))
            if communicator.rank == first_survivor:
                why = f"MPI reports the loss of rank {', '.join(map(str, lost))}"
                observer.failed(Ending(status=1, message=f"the job could not start: {why}"))
            else:
                _wait_for_launcher()
            return exit_without_mpi(1)
        finally:
            observer.close()


def _note_program(attempt: SupervisedAttempt, now: dict[str, str]) -> None:
    """Tell the supervisor which files this attempt runs, and the user which of them the previous one ran otherwise."""
    list_changes(differing(attempt.last_files(), now, only_common=True), "its previous launch")
    attempt.runs_files(now)


def _refusal_of_transport() -> Ending | None:
    """Return the ending of a job that has ULFM together with a transport that cannot have it, or None."""
    setting = forced_transport((), os.environ) if survives(os.environ) else None
    why = (
        f"--with-ft ulfm does not work with {setting}: use 'taskgraph run' without it, which relaunches the job if a "
        "rank dies"
    )
    return None if setting is None else Ending(status=1, message=why)


def _warn_of_slow_network(site: Site, *, needs_threads: bool) -> None:
    """Warn if ULFM costs a fast network. Under ``taskgraph run`` the user has asked for that."""
    is_unasked = survives(os.environ) and site.attempt is None and site.machine_count > 1
    if is_unasked and (device := lost_to_ulfm(fast_devices(), None, needs_threads=needs_threads)) is not None:
        log.warning(
            "with --with-ft ulfm messages take TCP in place of %s. 'taskgraph run' keeps that network, and relaunches "
            "the job if a rank dies",
            device,
        )


def _wait_for_launcher() -> None:
    """Wait until the launcher ends.

    It may kill all ranks as soon as one exits. If this one exited first, the reason might never be printed.
    """
    launched_by = launchers(Process.current())
    until = time.monotonic() + _TELL_S
    while all(map(alive, launched_by)) and time.monotonic() < until:
        time.sleep(0.02)


@contextmanager
def _abort_all_on_error(observer: Observer, attempt: SupervisedAttempt | None) -> Iterator[list[Intracomm]]:
    """End the other ranks if this one exits because of an interrupt or a bug in taskgraph: they would wait for it.

    The caller appends the communicator to the yielded list once there is one. The loss of another rank during the
    start is not handled here: it does not end a job that is launched again.
    """
    waiting: list[Intracomm] = []
    try:
        yield waiting
    except BaseException as error:
        if not waiting:
            raise
        ending = ending_of_error(error, waiting[0].rank, None, None)
        if attempt is not None:
            attempt.ended(ending)
        observer.failed(ending)
        end_all_ranks(waiting[0], ending.status)
        raise


def _run(
    definition: JobDefinition,
    observer: Observer,
    communicator: Intracomm,
    site: Site,
    directory: HostDir,
    inherited: Mapping[Host, InheritedSnapshots],
    threads: JobThreads,
    stored: StoredRun | None,
) -> int:
    """Complete the start on a prepared host, run the job, and return its status."""
    config = definition.config
    if config.faults or config.proof is not None:
        from taskgraph.rank.probes.install import probe

        together(communicator, lambda: probe(config, site, directory))
    if config.record is not None:  # report a bad path now, not when the job has finished
        together(communicator, partial(RecordPlace.at, config.record, config.name))

    # This duplicates the communicator. That is a collective, so it has to happen while all ranks are still alive.
    main = MainRank(communicator, site) if config.needs.recovers_in_place else None

    # Keep other runs of this name out before reading any checkpoint: by the claim in etcd, and, since another run may
    # have its own etcd, by a heartbeat file in the store. A job without checkpoints has no such file.
    access = find_etcd(communicator, config, site, directory)
    coordinator = together(communicator, lambda: _join(config, site, access))
    if len(set(site.hosts)) > 1:
        share_among_hosts(WarningClaims(coordinator, site.rank).claim)
    heartbeat = together(communicator, lambda: open_heartbeat(config, site.attempt_id, site.attempt, alone=False))
    with nullcontext() if heartbeat is None else closing(heartbeat):
        # Decide where the tasks run and from which state: snapshots of an earlier attempt, a checkpoint, or the
        # beginning. A checkpoint that does not match this program is refused here, before the job could write a newer
        # one.
        placed = placed_by_user(communicator, definition)
        layout = lay_out(config, site, placed.primaries)
        resume_point = find_resume_point(communicator, config, site, layout, inherited, heartbeat, stored)
        resume_point = threads.settle(resume_point, observer.advise)
        if heartbeat is not None:
            _accept_checkpoint(definition, observer, communicator, site, heartbeat, resume_point)

        # No rank builds a task before the collectives that follow, so all measure the same room.
        room = room_of_host(directory.slots, len(site.local), site.ranks_here)

        # After a relaunch, a task may be placed on another host than the one that holds its snapshot.
        decision, handed_over = hand_over(communicator, resume_point.decision, directory)
        decision = replace(decision, weights=placed.weights) if placed.weights else decision

        board = EtcdBoard(coordinator, site.rank, site.attempt, config.name)
        ledger, crowding = open_ledger(communicator, config, site, decision)
        definition.joined(JoinedRanks(communicator, site.local, directory.path, directory.rank_status, board))

        # Write the first decision to etcd. Every failover starts from a decision, so until this one exists no sidecar
        # can act on a death.
        decision = begin(communicator, config, site, directory, coordinator, decision, resume_point.newest)
        if site.attempt is not None and site.attempt.number and site.rank == ROOT:
            observer.relaunched(site.attempt.number, decision)

        earlier = RescueOrder.found_in(directory)
        _arrange_rescue(config, site, directory, heartbeat, resume_point)

        shared = Shared.open(directory)
        has_grid = heartbeat is not None and config.checkpoint_every != "auto"
        checkpoint_grid = int(config.checkpoint_every) if has_grid else None
        gate = Gate(config.snapshot_grid, checkpoint_grid, stride_length(decision.lookahead))
        files, checkpointing = _checkpointing(definition, site, resume_point, shared, coordinator, gate, heartbeat)
        if checkpointing is not None:
            definition.use_checkpoints(checkpointing)
            if site.rank == ROOT and earlier is not None and len(inherited) < earlier.hosts:
                checkpointing.save_soon()  # a host was lost since the last attempt

        # The background threads stay up until `_leave` has returned, because choosing the main rank relies on what the
        # sidecar knows of deaths and leases.
        background = BackgroundThreads(
            definition, site, directory, shared, coordinator, decision, observer, gate, ledger, crowding, checkpointing
        )
        with background, closing(board):
            worker, control = _worker(
                definition, observer, communicator, site, decision, background, shared, files, gate, handed_over, room
            )
            gate.plan = worker.plan
            background.watching.start(worker)
            if checkpointing is not None:
                checkpointing.on_damage(control.discard_epoch)
            ending = _work(worker, control, background, definition)
            if heartbeat is not None and not ending.is_cut_short:
                heartbeat.forbid_rescue()
            return _leave(ending, worker, main, background, site, directory, communicator)


def _join(config: Config, site: Site, access: EtcdAccess) -> EtcdCoordinator:
    """Claim the name of the job in etcd, and return the client for this rank's sidecar."""
    # The claim has a client of its own, with the user's time limit. A sidecar gives a call up sooner, and retries.
    if site.rank == ROOT:
        with closing(EtcdCoordinator(access, config.name)) as patient:
            patient.claim(site.attempt_id)
    return EtcdCoordinator(access.for_sidecar(len(site.hosts), config.lease_s), config.name, site.attempt_id)


def _accept_checkpoint(
    definition: JobDefinition,
    observer: Observer,
    communicator: Intracomm,
    site: Site,
    heartbeat: HeartbeatWriter,
    resume_point: ResumePoint,
) -> None:
    """If the job resumes from a checkpoint, say so, or refuse one that does not match. All ranks call this together."""
    if (name := resume_point.decision.checkpoint) is None:
        return
    own = resume_point.decision.layout.primaries_of(site.rank)
    compare = together(communicator, partial(definition.resumes, heartbeat.store, name, own))
    together(communicator, partial(compare, partial(conclude, communicator)))
    if site.rank == ROOT:
        observer.resumes(name, resume_point.where(definition.config))


def _arrange_rescue(
    config: Config, site: Site, directory: HostDir, heartbeat: HeartbeatWriter | None, resume_point: ResumePoint
) -> None:
    """Let sweepers or keepers save the snapshots if the launch ends early, and say why an earlier one was requeued."""
    SWEEPERS.start()
    if site.attempt is None and site.rank == ROOT and site.job == 0:
        explain_restart(config)
    if heartbeat is not None and config.check is None:
        permit_rescue(config, site, directory, heartbeat, resume_point)


def _checkpointing(
    definition: JobDefinition,
    site: Site,
    resume_point: ResumePoint,
    shared: Shared,
    coordinator: EtcdCoordinator,
    gate: Gate,
    heartbeat: HeartbeatWriter | None,
) -> tuple[TaskFiles | None, CheckpointThread | None]:
    if heartbeat is None:
        return None, None
    with while_importing():
        from taskgraph.checkpoints.rounds import CheckpointRounds
        from taskgraph.checkpoints.task_files import TaskFiles
        from taskgraph.checkpoints.writer import CheckpointThread

    config, store = definition.config, heartbeat.store
    shared.slots.room += 1  # for the snapshot that is held back while a checkpoint is written from it
    files = TaskFiles(store, shared.slots, config.num_tasks)
    progress = partial(shared.rank_status.progress, site.index)
    catalog = CheckpointCatalog(store, config, site.attempt_id, resume_point)
    checkpoints = CheckpointRounds(
        config, site.attempt_id, catalog, coordinator, progress, gate, locate=definition.locate
    )
    slots, commits = shared.slots, shared.commits
    return files, CheckpointThread(
        config, site.attempt_id, site.rank, slots, commits, coordinator, files, checkpoints, heartbeat
    )


def _worker(
    definition: JobDefinition,
    observer: Observer,
    communicator: Intracomm,
    site: Site,
    decision: Decision,
    background: BackgroundThreads,
    shared: Shared,
    files: TaskFiles | None,
    gate: Gate,
    handed_over: dict[TaskId, HandedOver],
    room: Room,
) -> tuple[Worker, RankControl]:
    status_line = shared.rank_status.buffer(site.index).cast("q")

    def connect(runner: EpochRunner, codec: Codec, handlers: Handlers) -> Transport:
        background.stall.watch(runner)
        runner.mark_in(shared.rank_status.progress_fields(site.index))
        return open_transport(
            communicator, status_line, definition.config.waiting, site.ranks_here, runner, codec, handlers
        )

    def tell_supervisor(decision: Decision) -> None:
        if site.attempt is not None and decision.is_first:
            note_beginning(site.attempt, site.rank, definition.config, worker.primaries)
        if site.attempt is not None and definition.user_tasks is not None and definition.user_tasks.uses_devices():
            site.attempt.uses_devices()

    def can_be_replaced() -> bool:
        """Return whether the others should take over if the device of this rank fails.

        If it has never worked in this attempt, each replacement would fail too. The supervisor has to know of that.
        """
        has_worked = shared.rank_status.progress(site.index) > decision.boundary
        has_others = any(rank != site.rank and not background.has_died(rank) for rank in background.decision.live)
        has_snapshots = definition.config.backups or len(background.decision.ranks_of.get(site.host, ())) > 1
        survive = definition.config.needs.recovers_in_place and survives(os.environ) and has_others and has_snapshots
        return bool(survive) and (has_worked or site.attempt is None)

    launched_by = launchers(Process.current())
    triage = Triage(
        rank=site.rank,
        pid=os.getpid(),
        launcher_gone=lambda: not all(map(alive, launched_by)),
        loss_of_files=background.directory_watch.ending,
        can_be_replaced=can_be_replaced,
    )
    end = EndRequests(
        site.rank,
        background.sidecar,
        background.listener,
        observer,
        abort=partial(end_all_ranks, communicator),
        must_write=background.must_write,
    )
    control = RankControl(
        site.rank,
        definition.config,
        background,
        observer,
        admission=Admission(site.rank, decision, gate, background),
        triage=triage,
        end=end,
        on_resumed=tell_supervisor,
    )
    if files is not None:
        files.handed_over = handed_over
    snapshots = HostSnapshots(
        shared.slots, shared.commits, site.index, files, room, is_on_disk=definition.config.snapshots == "disk"
    )
    worker = Worker(
        definition, site.rank, site.host, decision, connect, snapshots, control, handed_over, background.live_writer
    )
    return worker, control


def _work(worker: Worker, control: RankControl, background: BackgroundThreads, definition: JobDefinition) -> Ending:
    """Run the worker, write the last checkpoint and the record, and return how the job has ended."""
    needs = definition.config.needs

    # Not earlier: nothing recovers from a death during the start, so the launcher has to see it and end the job.
    if needs.recovers_in_place:
        waiter.enter_job()
    try:
        with definition.while_running():
            ending = Ending(status=worker.run())
    except JobEnded as ended:
        ending = ended.ending
    control.end_requests.cancel_deadline()  # its timer would keep the job's state alive for minutes

    has_one_result = definition.user_tasks is None and needs.recovers_in_place and not ending.status
    if has_one_result and background.has_died(background.decision.layout.primary(0)):
        ending = background.lose_result()  # now, so that the checkpoints remain those of an unfinished job

    if ending.hosts_needed:
        background.lacks_room(ending)
    if not ending.message:
        control.left()
        background.end_checkpoints(finished=True, was_shut_down=not worker.ran_out)
    background.watching.close(ending, None if ending.message else control.last_position)
    return ending


def _leave(
    ending: Ending,
    worker: Worker,
    main: MainRank | None,
    background: BackgroundThreads,
    site: Site,
    directory: HostDir,
    communicator: Intracomm,
) -> int:
    """Choose the main rank, and return the status. After a loss or a failure, the process exits without MPI."""
    survived = background.has_lost
    worker.close(has_failed=bool(ending.message) or survived)
    if not ending.message and not survived:
        # A rank may have died so late that no tombstone was written. Under ULFM the launcher lets the others run on,
        # and they would hang in MPI_Finalize. The barrier fails instead.
        survived = survives(os.environ) and not final_barrier(communicator)

    if main is not None and not ending.message:
        main.choose(background.decision, background, has_results=worker.has_results)
        survived |= main.has_moved
        if main.is_lost:
            ending = background.lose_result()
        else:
            if main.is_main and worker.has_values and background.has_died(ROOT):
                PROGRAM_END.unread = True
            worker.hand_results_over(is_main=main.is_main)
            note_finished(ending.status, communicator, is_main=main.is_main)

    PROGRAM_END.end_job(ending, is_main=main is not None and main.is_main)
    trace.reached("end", ending)
    waiter.leave_job()
    if site.attempt is not None and not ending.lost:  # the job must not be launched again
        tell_at_exit(site.attempt, survived=survived, has_result=main is not None and main.answers_for_results)
        site.attempt.ended(ending)
    if not ending.is_cut_short:
        directory.mark_over()

    if ending.message or survived:
        return exit_without_mpi(ending.status)
    return exit_through_mpi(ending.status, directory)
