"""Run a whole job in this process, as a single rank without MPI, etcd or a sidecar.

This is how a job runs when no launcher has started it. It is meant for debugging: exceptions from user code reach the
caller unchanged.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from taskgraph.core.checkpoints.catalog import CheckpointCatalog, ResumePoint
from taskgraph.core.checkpoints.heartbeat import HeartbeatWriter, open_heartbeat
from taskgraph.core.checkpoints.single_process import SingleProcessCheckpoints
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.site import HERE, conclude
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.ending import JobEnded
from taskgraph.core.protocol.placement import assign
from taskgraph.core.rank.error_ending import ending_of_error
from taskgraph.core.rank.observer import Observer
from taskgraph.core.rank.probes.injection import refuse_in_one_process
from taskgraph.core.rank.start.resume_point import find_resume_point_alone
from taskgraph.core.rank.threads.agreement import JobThreads
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch

if TYPE_CHECKING:
    from taskgraph.core.stored.stored_run import StoredRun

log = logging.getLogger(__name__)


class Alone(Control):
    """The `Control` of a job in one process. It reports progress, and asks for a boundary when the job is stopping.

    Attributes
    ----------
    rehearse
        Called between epochs to rebuild the tasks from their protected state, as a failure would. None unless the
        ``rehearse`` option is set.
    """

    def __init__(self, observer: Observer, checkpoints: SingleProcessCheckpoints | None) -> None:
        self._observer = observer
        self._checkpoints = checkpoints
        self._begun: Epoch = -1
        self.rehearse: Callable[[Epoch], None] | None = None

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """Report the progress. Return True: the epoch may begin."""
        self._begun = epoch
        self._observer.progress(epoch)
        if epoch and self.rehearse is not None:
            self.rehearse(epoch)
        return True

    def needs_boundary(self) -> bool:
        """Return True if a boundary is needed soon, for a checkpoint or for the end of the job."""
        return self._checkpoints is not None and self._checkpoints.is_stopping

    def finishing(self) -> None:
        """Show the final progress and release the terminal, so that the tasks can use it."""
        self._observer.progress(self._begun + 1)
        self._observer.close()


def run_alone(definition: JobDefinition, observer: Observer, stored: StoredRun | None) -> int:
    """Run every task in this process, and return the status of the job. Exceptions of user code are not wrapped.

    Raises
    ------
    TaskgraphError
        User code called ``sys.exit()`` or ``sys.exit(0)`` in the middle of the job, which would look like success.
    """
    with closing(JobThreads(definition, None, None)) as threads:
        return _start(definition, observer, threads, stored)


def _start(definition: JobDefinition, observer: Observer, threads: JobThreads, stored: StoredRun | None) -> int:
    if stored is not None:
        stored.describe(partial(conclude, None))
    definition.agree(None)
    # In one process, taking fewer snapshots would save no time. With one snapshot per epoch, functions that wait for a
    # commit are called without delay.
    config = definition.config = replace(definition.config, protect_every=1)
    refuse_in_one_process(config.faults)
    if config.record is not None:
        log.warning("record=%r has no effect without a launcher: start the program with 'taskgraph run'", config.record)
    if config.retries:
        log.warning("retries=%d has no effect in one process: start several with 'taskgraph run'", config.retries)
    layout = assign(config.num_tasks, [HERE], config.backups_on([HERE]), config.placement)
    heartbeat = open_heartbeat(config, secrets.token_hex(8), alone=True)
    with nullcontext() if heartbeat is None else closing(heartbeat):
        resume_point = threads.settle(find_resume_point_alone(config, layout, heartbeat, stored), observer.advise)
        return _run(definition, observer, resume_point, heartbeat, stored)


def _run(
    definition: JobDefinition,
    observer: Observer,
    resume_point: ResumePoint,
    heartbeat: HeartbeatWriter | None,
    stored: StoredRun | None,
) -> int:
    config = definition.config
    if heartbeat is not None and (name := resume_point.decision.checkpoint) is not None:
        definition.resumes(heartbeat.store, name, range(config.num_tasks))(partial(conclude, None))
        observer.resumes(name, resume_point.where, is_over=resume_point.is_over)
    checkpoints = None if heartbeat is None else _checkpoints(definition, resume_point, heartbeat)
    if checkpoints is not None and stored is not None:
        stored.use_checkpoints(checkpoints)
    control = Alone(observer, checkpoints)
    outputs = partial(definition.outputs, resume_point.run, is_over=resume_point.is_over)
    snapshots, is_restored = checkpoints or NoSnapshots(), checkpoints is not None or config.rehearse
    worker = Worker(
        definition, 0, HERE, resume_point.decision, None, snapshots, control, outputs=outputs if is_restored else None
    )
    if checkpoints is not None:
        checkpoints.before_each(worker.sync_outputs)
    observer.follow(partial(worker.log.curves, only_newest=True))
    if config.rehearse and definition.user_tasks is not None:  # loops implement rehearsals themselves
        control.rehearse = worker.rehearse
    finished = False
    try:
        if checkpoints is not None:
            checkpoints.open(worker.callbacks, worker.record_last)
        status = worker.run()
        finished = True
        worker.hand_results_over(is_main=True)
        PROGRAM_END.lacks_result |= worker.has_undelivered
        return status
    except JobEnded as ended:
        if checkpoints is not None:
            checkpoints.settle()
        observer.failed(ended.ending)
        PROGRAM_END.end_job(ended.ending, is_main=False)
        return ended.ending.status
    except BaseException as error:
        if checkpoints is not None:
            checkpoints.save_before_error()
        if not isinstance(error, SystemExit) or error.code:
            raise
        task, epoch = worker.where()
        raise TaskgraphError(ending_of_error(error, 0, task, epoch).describe()) from error
    finally:
        worker.close()
        if checkpoints is not None:
            checkpoints.close(finished=finished)
        observer.close()


def _checkpoints(
    definition: JobDefinition, resume_point: ResumePoint, heartbeat: HeartbeatWriter
) -> SingleProcessCheckpoints:
    config, run = definition.config, resume_point.run
    catalog = CheckpointCatalog(heartbeat.store, config, run, resume_point)
    plan = None if config.needs.calls_engine else config.check_plan
    if plan is not None:  # no other job pays for these imports
        from taskgraph.core.checkpoints.check import CheckRecorder
        from taskgraph.core.rank.probes.checked import CheckedCheckpoints

        if (recorder := CheckRecorder.of_next_job(plan, config.num_tasks)) is not None:
            return CheckedCheckpoints(recorder, config, run, catalog, resume_point.decision.boundary)
    return SingleProcessCheckpoints(config, run, catalog, resume_point.decision.boundary, locate=definition.locate)
