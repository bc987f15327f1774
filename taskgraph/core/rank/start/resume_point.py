"""Decide where an attempt resumes: from an earlier attempt's snapshots, from a checkpoint, or from scratch.

The root lists the candidate checkpoints, and each rank verifies the files of its own tasks. If a checkpoint is damaged,
all ranks move on to the next older one. The snapshots that the hosts have inherited are considered together with each
checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.checkpoints.catalog import ResumePoint
from taskgraph.core.checkpoints.heartbeat import HeartbeatWriter
from taskgraph.core.checkpoints.loading import pass_over
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import LIST_S, within
from taskgraph.core.engine.site import HERE, ROOT, Site, from_all, together
from taskgraph.core.protocol.attempts import first_generation
from taskgraph.core.protocol.checkpoints import Manifest, Name, share_of
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.resume import checkpoint_advice
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots, StateLost, first_decision_after_relaunch
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.stored.candidates import Candidates, allow_fresh_start, candidates, verified
from taskgraph.core.stored.job_arrays import warn_of_unfinished_sibling
from taskgraph.core.system.once import shared_logger
from taskgraph.errors import CheckpointError, TaskgraphError
from taskgraph.ids import Host, Rank, TaskId

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.stored.stored_run import StoredRun

log = shared_logger(__name__)


def first_decision(
    config: Config,
    attempt: int,
    host_of: Mapping[Rank, Host],
    layout: Layout,
    inherited: Mapping[Host, InheritedSnapshots],
    checkpoint: Name | None,
    *,
    had_begun: bool,
    is_repeated: bool,
) -> Decision:
    """Return the first decision of an attempt. Each rank computes the same one.

    Parameters
    ----------
    attempt
        Number of earlier attempts of the run.
    checkpoint
        The newest complete checkpoint; None if there is none.
    had_begun
        True if an earlier attempt may have committed epochs.
    is_repeated
        True if the checkpoint store shows that an earlier attempt has finished the job. That attempt may have been
        killed before it could notify its keepers and its supervisor. Missing state is not an error in this case,
        because a relaunch runs the program's finished jobs again.

    Raises
    ------
    TaskgraphError
        The job was launched again, but its state is lost.
    """
    lookahead = config.lookahead if len(host_of) > 1 else 0
    fresh = initial_decision(host_of, layout, checkpoint=checkpoint, lookahead=lookahead)
    if attempt == 0:
        return fresh
    found = first_decision_after_relaunch(
        attempt,
        host_of,
        layout,
        inherited,
        had_begun=had_begun,
        checkpoint=None if checkpoint is None else checkpoint.boundary,
        lookahead=lookahead,
    )
    if isinstance(found, StateLost) and not is_repeated:
        raise TaskgraphError(
            f"{found.why}, and there is no complete checkpoint: the job cannot resume after the loss of its launcher; "
            f"to survive this, use backups={(1 if config.backups is None else config.backups) + 1} on more hosts, or "
            + checkpoint_advice(has_store=config.checkpoint is not None)
        )
    return found if isinstance(found, Decision) else replace(fresh, generation=first_generation(attempt))


def find_resume_point(
    communicator: Intracomm,
    config: Config,
    site: Site,
    layout: Layout,
    inherited: Mapping[Host, InheritedSnapshots],
    heartbeat: HeartbeatWriter | None,
    stored: StoredRun | None,
) -> ResumePoint:
    """Find the state from which the job resumes. If a checkpoint is damaged, warn and try the one before it.

    Parameters
    ----------
    heartbeat
        The writer of the run's heartbeat in the checkpoint store; None if the job has no checkpoints. The root writes
        the first heartbeat here, which fails if another run of the job is alive.

    Raises
    ------
    StartFailed
        Another run of the job is alive; a checkpoint is required but missing; the checkpoint belongs to a different
        job; all checkpoints are damaged; or the store cannot be read.
    """
    store = None
    if heartbeat is not None:
        store = heartbeat.store
        has_written = together(communicator, lambda: site.rank == ROOT and heartbeat.enter())
        has_written, store.files.owner = communicator.bcast((has_written, store.files.owner), root=ROOT)
        if has_written:
            warn_if_not_shared(communicator, site, store)
    choices = together(communicator, lambda: _choices(config, site, store, stored))
    attempt = 0 if site.attempt is None else site.attempt.number
    had_begun = from_all(communicator, site.attempt is not None and site.attempt.has_begun_before())
    host_of = dict(enumerate(site.hosts))
    found: Candidates = communicator.bcast(choices, root=ROOT)

    def decide(checkpoint: Name | None) -> Decision:
        return first_decision(
            config,
            attempt,
            host_of,
            layout,
            inherited,
            checkpoint,
            had_begun=any(had_begun),
            is_repeated=found.is_repeated,
        )

    def begun(decision: Decision, used: Manifest | None) -> ResumePoint:
        point = ResumePoint(decision=decision, run=site.attempt_id, origin=site.attempt_id)
        if stored is None or store is None:
            return point
        return stored.begin(point, store, found, used, useless, is_root=site.rank == ROOT)

    manifests, useless = found.manifests, dict[Name, str]()
    for manifest in manifests:
        decision = together(communicator, partial(decide, manifest.name))
        if decision.checkpoint is not None and store is not None:
            files = _files_read(manifest, layout.primaries_of(site.rank), config)
            verify = partial(verified, store, manifest, files, site.rank == ROOT)
            answers = from_all(communicator, together(communicator, verify))
            problem = next((answer for answer in answers if isinstance(answer, str)), None)
            if problem is not None:
                useless[manifest.name] = problem
                if site.rank == ROOT:
                    pass_over(store, manifest.name, problem)
                continue
            committed_called = min(answer for answer in answers if isinstance(answer, int))
            decision = replace(decision, committed_called=min(committed_called, decision.boundary))
        return begun(decision, manifest)
    decision = together(communicator, lambda: decide(None))
    if store is not None and not decision.boundary:  # a later boundary comes from an earlier attempt's snapshots
        damaged, is_first = found.lost_with(useless), attempt == 0 and not PROGRAM_END.has_found_checkpoint
        together(communicator, lambda: allow_fresh_start(store, config, damaged, is_first=is_first))
        if site.rank == ROOT and attempt == 0:
            warn_of_unfinished_sibling(config)
    return begun(decision, None)


def find_resume_point_alone(
    config: Config, layout: Layout, heartbeat: HeartbeatWriter | None, stored: StoredRun | None
) -> ResumePoint:
    """Do the same as `find_resume_point` for a job in one process.

    Raises
    ------
    TaskgraphError
        In the cases in which `find_resume_point` raises StartFailed.
    """
    afresh = initial_decision({0: HERE}, layout)
    if heartbeat is None or stored is None:
        return ResumePoint(decision=afresh, run="", origin="")
    heartbeat.enter()
    store, point = heartbeat.store, ResumePoint(decision=afresh, run=heartbeat.run, origin=heartbeat.run)
    found, useless = candidates(store, config, None, stored.number.compare), dict[Name, str]()
    for manifest in found.manifests:
        committed_called = verified(store, manifest, _files_read(manifest, range(config.num_tasks), config), True)
        if isinstance(committed_called, str):
            useless[manifest.name] = committed_called
            pass_over(store, manifest.name, committed_called)
            continue
        decision = initial_decision({0: HERE}, layout, checkpoint=manifest.name, committed_called=committed_called)
        return stored.begin(replace(point, decision=decision), store, found, manifest, useless, is_root=True)
    allow_fresh_start(store, config, found.lost_with(useless), is_first=not PROGRAM_END.has_found_checkpoint)
    warn_of_unfinished_sibling(config)
    return stored.begin(point, store, found, None, useless, is_root=True)


def _files_read(manifest: Manifest, tasks: Iterable[TaskId], config: Config) -> tuple[TaskId, ...]:
    """Return the numbers of the files that `tasks` read from a checkpoint, which may have another number of tasks."""
    return tuple(file for task in tasks for file in share_of(task, manifest.num_tasks, config.num_tasks))


def _choices(config: Config, site: Site, store: CheckpointStore | None, stored: StoredRun | None) -> Candidates:
    if store is None or stored is None or site.rank != ROOT:
        return Candidates()
    again = site.attempt_id if site.attempt is not None and site.attempt.number else None
    return candidates(store, config, again, stored.number.compare)


def warn_if_not_shared(communicator: Intracomm, site: Site, store: CheckpointStore) -> None:
    """Warn if a host cannot see the root's heartbeat in the store, since no checkpoint could then be completed."""

    def sees() -> bool | None:
        try:
            return within(LIST_S, lambda: store.runs.sees_heartbeat(site.attempt_id), f"{store.url} did not respond")
        except CheckpointError as error:
            log.warning("NO CHECKPOINTS for now: %s. The job continues", error)
            return None

    looks = site.rank == site.local[0]
    seen = from_all(communicator, sees() if looks else None)
    blind = [host for host, saw in zip(site.hosts, seen, strict=True) if saw is False]
    if site.rank == ROOT and blind:
        log.warning(
            "THERE WILL BE NO CHECKPOINTS: hosts %s do not see what rank %d writes to %s; use a location that all "
            "ranks share",
            ", ".join(blind),
            ROOT,
            store.url,
        )
