"""Prepare for a launch that ends before its job: let the hosts rescue their snapshots, and explain a requeue."""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from taskgraph.config import Config
from taskgraph.core.checkpoints.catalog import CheckpointCatalog, ResumePoint
from taskgraph.core.checkpoints.heartbeat import HeartbeatWriter
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.checkpoints.series import why_requeued
from taskgraph.core.engine.host.left_snapshots import RescueOrder
from taskgraph.core.engine.site import Site
from taskgraph.core.system import slurm
from taskgraph.core.system.files import read_process
from taskgraph.core.system.host_directory import HostDir

log = logging.getLogger(__name__)


def permit_rescue(
    config: Config, site: Site, directory: HostDir, heartbeat: HeartbeatWriter, resume_point: ResumePoint
) -> None:
    """Leave the order for a rescue on this host, and announce in the heartbeat who may carry it out."""
    assert config.checkpoint is not None
    has_others = site.machine_count > 1 or slurm.in_batch_job(os.environ)
    heartbeat.permit_rescue(read_process(directory.keeper), has_others=has_others)
    if site.index == 0:
        place = locate(config.checkpoint, os.environ)
        order = RescueOrder(
            url=place.path if place.is_local else config.checkpoint,
            manifest=CheckpointCatalog(heartbeat.store, config, site.attempt_id, resume_point)
            .blank_manifest()
            .encode()
            .decode(),
            attempt=0 if site.attempt is None else site.attempt.number,
            host=site.host,
            position=site.host_index,
            hosts=len(set(site.hosts)),
            lookahead=resume_point.decision.lookahead,
            saves_end=config.needs.returns_from_exit,
        )
        with suppress(OSError):  # shared memory is full, which the first snapshot reports
            order.leave_in(directory)


def explain_restart(config: Config) -> None:
    """Say that Slurm has restarted the batch job, and why if that is known. The old output may have been replaced."""
    if not slurm.in_batch_job(os.environ) or not (restarts := slurm.restarts(os.environ)):
        return
    why = config.checkpoint and why_requeued(config.checkpoint)
    reason = f": it was requeued because {why}" if why else ""
    log.warning("this is restart %d of Slurm job %s%s", restarts, slurm.job_id(os.environ), reason)
