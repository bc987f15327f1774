"""Remove the keys of a finished run from the user's etcd. A job's own etcd is simply deleted with its data.

A host revokes its lease once it has cleaned up. The host that finds no other lease of the run removes all keys, in the
same transaction as the check. If a host was lost with its keeper, its lease has to expire first.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from taskgraph.errors import TaskgraphError

if TYPE_CHECKING:
    from taskgraph.core.etcd.coordinator import Coordinator

log = logging.getLogger(__name__)

AGAIN_S = 0.2
SLACK_S = 2.0
"""How much longer than the lease time to wait for other hosts, in seconds: etcd expires leases late."""


def remove_keys(coordinator: Coordinator, lease_s: float) -> bool:
    """Remove the keys of a run, unless another host still holds its lease. Return True if the keys are gone.

    Parameters
    ----------
    coordinator
        The connection for that run. This function closes it.
    lease_s
        The duration of a lease, in seconds, which is how long a lost host may still hold its own.
    """
    until = time.monotonic() + lease_s + SLACK_S
    try:
        while not (removed := coordinator.remove_run()) and time.monotonic() < until:
            time.sleep(AGAIN_S)
    except TaskgraphError as error:  # etcd is unavailable, so do not wait for it
        log.warning("keys of this run stay in etcd: %s", error)
        return False
    finally:
        coordinator.close()
    if not removed:
        log.warning("keys of this run stay in etcd: another of its hosts is alive")
    return removed
