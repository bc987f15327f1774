"""Tell every rank and keeper how to connect to etcd.

A job uses either the user's etcd or its own, which the keeper on the root's host starts. Only the root knows the
addresses and credentials of the job's own etcd at first, so it broadcasts them.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.engine.host.etcd_file import share_etcd_access, wait_for_etcd
from taskgraph.core.engine.keeper.guard import wait_while_keeper_starts
from taskgraph.core.engine.site import ROOT, Site, from_all, together
from taskgraph.core.etcd import bridge as etcd_bridge
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.system.addresses import reachable
from taskgraph.core.system.host_directory import HostDir
from taskgraph.errors import CoordinatorError

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)

_CONNECT_S = 3.0


def find_etcd(communicator: Intracomm, config: Config, site: Site, directory: HostDir) -> EtcdAccess:
    """Return the addresses and credentials of the user's etcd, or of the one that the root's keeper starts.

    All ranks call this together, and receive the result through MPI.

    Raises
    ------
    StartFailed
    """

    def find() -> EtcdAccess | None:
        etcd_bridge.load()  # every rank needs it; load it now, while the keeper starts etcd
        if site.rank != ROOT:
            return None
        if config.etcd:
            return EtcdAccess.of_config(config)
        return own_etcd(directory, config)

    found = together(communicator, find)
    access: EtcdAccess = communicator.bcast(found, root=ROOT)
    if not config.etcd and site.machine_count > 1:
        access = _with_reachable_endpoints(communicator, access, site)
    if site.rank == site.local[0] and (config.etcd or site.host != site.hosts[ROOT]):
        share_etcd_access(directory, access)
    return access


def own_etcd(directory: HostDir, config: Config) -> EtcdAccess:
    """Wait until this host's keeper has started the job's etcd. Raise the same errors as `wait_for_etcd`."""
    wait_while_keeper_starts(directory, directory.etcd_access)
    return wait_for_etcd(directory, config.etcd_timeout_s)


def _with_reachable_endpoints(communicator: Intracomm, access: EtcdAccess, site: Site) -> EtcdAccess:
    """Select the addresses of the job's own etcd that this machine can reach. One rank of each machine tries them."""
    first = site.machines.index(site.machines[site.rank])

    def choose() -> tuple[str, ...]:
        if site.rank != first:
            return ()
        found = reachable(access.endpoints, _CONNECT_S)
        if not found:
            raise CoordinatorError(
                f"the job's own etcd, on {site.hosts[ROOT]}, cannot be reached from {site.host}: tried "
                f"{', '.join(access.endpoints)}; allow connections between these machines, or set TASKGRAPH_ETCD to an "
                "etcd that all of them can reach"
            )
        return found

    chosen = from_all(communicator, together(communicator, choose))[first]
    if site.rank == ROOT:
        log.info("the etcd of this job has one member, on %s: if that machine is lost, the job ends", site.host)
    return replace(access, endpoints=chosen)
