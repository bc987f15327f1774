"""Start the sweepers for a launch that has no supervisor.

``taskgraph run`` starts its own sweepers. Under plain ``mpirun`` or ``srun``, the root rank starts them instead, with
the first job that needs them: one that has checkpoints, or runs on several machines.
"""

from __future__ import annotations

import logging
import os
import shutil
import socket
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.engine.site import ROOT, Site
from taskgraph.core.protocol.strength import same_hosts
from taskgraph.core.rank.sweeper.step import SweeperSpec, error_file_of, start_sweepers, without_sweepers
from taskgraph.core.system import slurm
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import launchers
from taskgraph.core.system.processes import Process

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


class LaunchSweepers:
    """The sweepers of this process's launch. All jobs share them, because sites limit the number of Slurm steps."""

    def __init__(self) -> None:
        self._launch_id = ""
        self._spec: SweeperSpec | None = None

    def agree(self, communicator: Intracomm, config: Config, site: Site, series: StoreMark | None) -> str:
        """Return the id by which sweepers recognize the directories of a job. All ranks call this together."""
        if site.attempt is not None:
            return site.attempt.supervisor_id
        are_needed = config.checkpoint is not None or site.machine_count > 1
        if not self._launch_id and are_needed and config.sweepers and config.check is None:
            self._launch_id = site.attempt_id
            is_first_here = site.machines.index(site.machines[site.rank]) == site.rank
            launcher = next(iter(launchers(Process.current())), None) if is_first_here else None
            found = communicator.gather(launcher and (machine(), socket.gethostname(), launcher), root=ROOT)
            if found and slurm.in_batch_job(os.environ) and "SLURM_JOB_NODELIST" in os.environ:
                if "SLURM_HET_SIZE" in os.environ:
                    log.warning("%s", without_sweepers("the job is heterogeneous"))
                elif sum(map(bool, found)) < site.machine_count:
                    log.warning("%s", without_sweepers("the ranks cannot see the process that has launched them"))
                else:
                    self._spec = _spec(self._launch_id, list(filter(None, found)), series)
        return self._launch_id

    def start(self) -> None:
        """Start the sweepers if this rank is responsible. Call this last, so that startup is not delayed."""
        spec, self._spec = self._spec, None
        if spec is not None and shutil.which("srun") is None:
            log.warning("%s", without_sweepers("srun is not on PATH"))
        elif spec is not None:
            try:
                start_sweepers(spec, os.environ)
            except OSError as error:
                log.warning("%s", without_sweepers(str(error)))


SWEEPERS = LaunchSweepers()


def _spec(launch_id: str, machines: list[tuple[str, str, Process]], series: StoreMark | None) -> SweeperSpec:
    allocated = slurm.expand_hosts(os.environ["SLURM_JOB_NODELIST"])
    used = [host for host, names in same_hosts(allocated, [name for _, name, _ in machines]).items() if names]
    return SweeperSpec(
        launch_id=launch_id,
        # Slurm's node names may differ from the host names. If some machine cannot be matched, use all nodes.
        hosts=tuple(used if len(used) == len(machines) else allocated),
        starter=Process.current(),
        launchers={machine: launcher for machine, _, launcher in machines},
        series=series,
        launcher_output=error_file_of(launchers(Process.current())),
    )
