"""Prepare for a launch that ends before its job has finished.

A keeper or sweeper then rescues the host's snapshots by writing them as a checkpoint. Those processes do not run the
user's program, so the ranks leave them the necessary information in a `RescueOrder`. If Slurm requeues the job
afterwards, this module also tells the user why.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from taskgraph.config import Config
from taskgraph.core.checkpoints.catalog import CheckpointCatalog, ResumePoint
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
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
    """Write the `RescueOrder` for this host, and record in the heartbeat which processes may carry out the rescue."""
    has_others = site.machine_count > 1 or slurm.in_batch_job(os.environ)
    heartbeat.permit_rescue(read_process(directory.keeper), has_others=has_others)

    def leave_order() -> None:
        assert config.checkpoint is not None
        place = locate(config.checkpoint, os.environ)
        order = RescueOrder(
            url=place.path if place.is_local else config.checkpoint,
            manifest=CheckpointCatalog(heartbeat.store, config, site.attempt_id, resume_point)
            .blank_manifest()
            .encode()
            .decode(),
            attempt=0 if site.attempt is None else site.attempt.number,
            host=site.host,
            hosts=len(set(site.hosts)),
            lookahead=resume_point.decision.lookahead,
            saves_end=config.needs.results_from == "exit",
        )
        with suppress(OSError):  # shared memory is full; the first snapshot will report that
            order.leave_in(directory)

    # By the time the default folder is opened, the first rank of the host may be dead.
    if not DEFAULT_FOLDER.hold(f"{heartbeat.store.path}/rescue", leave_order) and site.index == 0:
        leave_order()


def explain_restart(config: Config) -> None:
    """Log that Slurm has restarted the batch job, and why, since the earlier output may have been overwritten."""
    if not slurm.in_batch_job(os.environ) or not (restarts := slurm.restarts(os.environ)):
        return
    why = config.checkpoint and why_requeued(config.checkpoint)
    reason = f": it was requeued because {why}" if why else ""
    log.warning("this is restart %d of Slurm job %s%s", restarts, slurm.job_id(os.environ), reason)
