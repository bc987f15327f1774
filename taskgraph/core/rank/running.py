"""Run a job on a rank that has completed its startup.

This module connects the parts of the engine (checkpointing, the background threads and the worker), runs the worker
until the job ends, and then decides how the process will exit.
"""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from taskgraph import trace
from taskgraph._native.channels.channel import EpochRunner
from taskgraph._native.epochs.gate import Gate
from taskgraph.core.checkpoints.catalog import CheckpointCatalog
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.host_snapshots import HostSnapshots
from taskgraph.core.engine.site import ROOT
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending, JobEnded
from taskgraph.core.protocol.stopping import Stopped
from taskgraph.core.protocol.strides import stride_length
from taskgraph.core.rank import exit
from taskgraph.core.rank.admission import Admission
from taskgraph.core.rank.background import BackgroundThreads, Shared
from taskgraph.core.rank.control import RankControl
from taskgraph.core.rank.end_requests import EndRequests
from taskgraph.core.rank.phases import RankStart
from taskgraph.core.rank.start.skipped_jobs import note_beginning
from taskgraph.core.rank.triage import Triage
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.system.launcher import launchers
from taskgraph.core.system.mpi import discard_late_messages, may_use_ucx, open_transport
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.survival import is_over_ucx, survives
from taskgraph.core.system.transport import Handlers, Transport
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.core.tasks.codec import Codec
from taskgraph.garbage import while_importing

if TYPE_CHECKING:
    from taskgraph.core.checkpoints.task_files import TaskFiles
    from taskgraph.core.checkpoints.writer import CheckpointThread


def run_job(start: RankStart) -> int:
    """Run the job, and return its status."""
    definition, config, heartbeat = start.definition, start.definition.config, start.heartbeat
    shared = Shared.open(start.directory)
    has_grid = heartbeat is not None and config.checkpoint_every != "auto"
    checkpoint_grid = int(config.checkpoint_every) if has_grid else None
    gate = Gate(config.snapshot_grid, checkpoint_grid, stride_length(start.decision.lookahead))
    files, checkpointing = _checkpointing(start, shared, gate)
    if checkpointing is not None:
        assert start.stored is not None
        start.stored.use_checkpoints(checkpointing)
        if start.site.rank == ROOT and start.has_lost_host:
            checkpointing.save_soon()

    # The background threads keep running until `_leave` has returned, because choosing the main rank relies on the
    # sidecar's knowledge of deaths and leases.
    background = BackgroundThreads(start, shared, gate, checkpointing)
    if checkpointing is not None:
        checkpointing.amend_stops(partial(_unless_torn_down, background, start.site.attempt is not None))
    with background, closing(start.board):
        worker, control = _worker(start, background, shared, files, gate)
        gate.plan = worker.plan
        if (plan := config.check_plan) is not None and plan.ranks and plan.job == start.site.job + 1:
            from taskgraph.core.rank.probes.checked import RankRecorder

            trace.hook = RankRecorder(plan, config.num_tasks, lambda: worker.primaries)
        background.watching.start(worker)
        if checkpointing is not None:
            checkpointing.before_each(worker.sync_outputs)
            checkpointing.follow(worker.callbacks, control.discard_epoch, worker.recording)
        ending = _work(worker, control, background, definition)
        if heartbeat is not None and not ending.is_cut_short:
            heartbeat.forbid_rescue()
        return _leave(start, ending, worker, background)


def _unless_torn_down(background: BackgroundThreads, is_supervised: bool, stopped: Stopped) -> Stopped:
    """Turn a stop into a failure if the job's own launcher has caused it. A supervisor then relaunches the job.

    A launcher that does not tolerate a death sends SIGTERM to the other ranks. Slurm 26.05 does so after ``MPI_Abort``
    too, and lets them run for ``KillWait``. They may recover, and take that signal for a request to stop, after which
    a batch script would requeue a failing program forever. If the user has asked for a stop too, a supervisor has
    received that signal itself.
    """
    if not background.has_lost or waiter.outlives_ranks() or not (is_supervised or "SIGTERM" in stopped.outcome):
        return stopped
    return stopped.as_failure("the launcher has ended the other ranks after a death", lost=True)


def _checkpointing(start: RankStart, shared: Shared, gate: Gate) -> tuple[TaskFiles | None, CheckpointThread | None]:
    definition, site, coordinator, heartbeat = start.definition, start.site, start.coordinator, start.heartbeat
    if heartbeat is None:
        return None, None
    with while_importing():
        from taskgraph.core.checkpoints.rounds import CheckpointRounds
        from taskgraph.core.checkpoints.task_files import TaskFiles
        from taskgraph.core.checkpoints.writer import CheckpointThread

    config, store = definition.config, heartbeat.store
    shared.slots.room += 1  # one more slot, for the snapshot that is retained while a checkpoint is written from it
    files = TaskFiles(store, shared.slots, config.num_tasks, accepts_edits=config.resume == "changed")
    progress = partial(shared.rank_status.progress, site.index)
    catalog = CheckpointCatalog(store, config, site.attempt_id, start.resume_point)
    checkpoints = CheckpointRounds(
        config, site.attempt_id, catalog, coordinator, progress, gate, locate=definition.locate
    )
    slots, commits = shared.slots, shared.commits
    return files, CheckpointThread(
        config, site.attempt_id, site.rank, slots, commits, coordinator, files, checkpoints, heartbeat
    )


def _worker(
    start: RankStart, background: BackgroundThreads, shared: Shared, files: TaskFiles | None, gate: Gate
) -> tuple[Worker, RankControl]:
    definition, observer, communicator = start.definition, start.observer, start.communicator
    site, decision, handed_over = start.site, start.decision, start.handed_over
    status_line = shared.rank_status.buffer(site.index).cast("q")

    def connect(runner: EpochRunner, codec: Codec, handlers: Handlers) -> Transport:
        background.stall.watch(runner)
        runner.mark_in(shared.rank_status.progress_fields(site.index))
        links, waiting = background.links, definition.config.waiting
        handlers = handlers if links is None else handlers._replace(on_broken=links.broken)
        neighbors = frozenset(site.local)
        transport = open_transport(
            communicator, status_line, waiting, site.ranks_here, neighbors, runner, codec, handlers
        )
        if links is not None:
            links.transport = transport
        return transport

    def tell_supervisor(decision: Decision) -> None:
        if site.attempt is not None and decision.is_first:
            note_beginning(site.attempt, site.rank, definition.config, worker.primaries)
        if site.attempt is not None and definition.user_tasks is not None and definition.user_tasks.uses_devices():
            site.attempt.uses_devices()

    def can_be_replaced() -> bool:
        """Return whether the other ranks should take over this rank's tasks if its device fails.

        If this rank has made no progress in this attempt, the device has never worked, and every replacement would
        probably fail too. Under a supervisor, such a failure ends the attempt, so that the supervisor learns of it.
        """
        has_worked = shared.rank_status.progress(site.index) > decision.boundary
        has_others = any(rank != site.rank and not background.has_died(rank) for rank in background.decision.live)
        backups = definition.config.backups_on(site.hosts)
        has_snapshots = backups or len(background.decision.ranks_of.get(site.host, ())) > 1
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
        abort=partial(exit.end_all_ranks, communicator),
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
        shared.slots, shared.commits, site.index, files, start.room, is_on_disk=definition.config.snapshots == "disk"
    )
    outputs = partial(definition.outputs, site.attempt_id, is_over=start.resume_point.is_over)
    worker = Worker(
        definition,
        site.rank,
        site.host,
        decision,
        connect,
        snapshots,
        control,
        handed_over,
        background.live_writer,
        outputs,
    )
    return worker, control


def _work(worker: Worker, control: RankControl, background: BackgroundThreads, definition: JobDefinition) -> Ending:
    """Run the worker, write the last checkpoint and the record, and return how the job has ended."""
    needs = definition.config.needs

    # From here on, the waiter hides this rank's death from the launcher. It must not do so earlier: a death during
    # startup cannot be recovered from, so the launcher has to see it and end the job.
    if needs.recovers_in_place:
        waiter.enter_job()
    try:
        with definition.while_running():
            ending = Ending(status=worker.run())
    except JobEnded as ended:
        ending = ended.ending
    control.end_requests.cancel_deadline()  # a pending timer would keep the job's state in memory for minutes

    has_one_result = definition.user_tasks is None and needs.recovers_in_place and not ending.status
    if has_one_result and background.has_died(background.decision.layout.primary(0)):
        # Detect this before the checkpoints are closed below, so that the job is not stored as finished.
        ending = background.lose_result()

    if ending.hosts_needed:
        background.lacks_room(ending)
    if not ending.message:
        control.left()
        background.end_checkpoints(finished=True, was_shut_down=not worker.ran_out)
    background.watching.close(ending, None if ending.message else control.last_position)
    return ending


def _leave(start: RankStart, ending: Ending, worker: Worker, background: BackgroundThreads) -> int:
    """Choose the main rank, and return the job's status.

    After a death or a failure, the process will exit without calling MPI_Finalize.
    """
    main, site, directory, communicator = start.main, start.site, start.directory, start.communicator
    survived = background.has_lost
    worker.close(has_failed=bool(ending.message) or survived)
    if survived:
        start.survivors.note_deaths(background.dead - {site.rank})
    if not ending.message and not survived:
        # A rank may have died so late that no tombstone was written. If the launcher lets the other ranks continue,
        # they would hang in MPI_Finalize. The barrier fails instead, which reveals the death.
        survived = survives(os.environ) and not exit.final_barrier(start.survivors)

    if main is not None and not ending.message:
        main.choose(background.decision, background, has_results=worker.has_results)
        survived |= main.has_moved
        if main.is_lost:
            ending = background.lose_result()
        else:
            if main.is_main and start.definition.config.needs.results_from == "exit" and background.has_died(ROOT):
                PROGRAM_END.replaces_root = True
            worker.hand_results_over(is_main=main.is_main)
            PROGRAM_END.lacks_result |= worker.has_undelivered
            exit.note_finished(ending.status, communicator, is_main=main.is_main)

    DEFAULT_FOLDER.has_lost_ranks |= survived
    PROGRAM_END.end_job(ending, is_main=main is not None and main.is_main)
    trace.reached("end", ending)
    waiter.leave_job()
    if not ending.message and not survived and (is_over_ucx(os.environ) or may_use_ucx()):
        # Every rank that passes this barrier has called `waiter.leave_job`, so no waiter hides a death afterwards. As a
        # result, either all ranks call MPI_Finalize, or none does.
        survived = not exit.final_barrier(start.survivors) and is_over_ucx(os.environ)
        discard_late_messages(communicator)
    if site.attempt is not None and not ending.lost:  # tell the supervisor not to relaunch the job
        exit.report_status_at_exit(
            site.attempt, survived=survived, has_result=main is not None and main.answers_for_results
        )
        site.attempt.ended(ending)
    if not ending.is_cut_short:
        directory.mark_over()

    if ending.message or survived:
        return exit.exit_without_mpi(ending.status)
    return exit.exit_through_mpi(ending.status, directory)
