"""What a supervisor asks of a running job.

Requests go through etcd, because a launcher may swallow a signal, or kill the ranks. A rank that gets such a signal
passes it on in the same way.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from taskgraph.core.engine.host import stacks
from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.etcd_keys import Write
from taskgraph.core.protocol.stopping import StopRequested, wait_after
from taskgraph.core.rank.start.inheritance import directories
from taskgraph.core.system import slurm
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.errors import CoordinatorError, TaskgraphError
from taskgraph.ids import Rank
from taskgraph.launch.supervisor.attempt import Attempt

_OPERATION_S = 2.0


def send(attempt: Attempt, request: Write) -> bool:
    """Write to the etcd of the last job. Return False if that does not run yet, or is away."""
    with suppress(TaskgraphError, OSError), _connected(attempt) as coordinator:
        coordinator.write(request.entries, absent=request.absent)
        return True
    return False


def ask_for_stacks(attempt: Attempt, hosts: int) -> dict[Rank, str]:
    """Return the stack of each rank. This waits a few seconds for `hosts` hosts to answer."""
    with suppress(TaskgraphError, OSError), _connected(attempt) as coordinator:
        return stacks.ask_for_stacks(coordinator, hosts)
    return {}


class StopRequest:
    """A request to stop early, and whether the job has received it.

    Attributes
    ----------
    is_refused
        Whether the job could not stop early, because it has no checkpoints.
    """

    def __init__(self) -> None:
        self._sent_to: Attempt | None = None
        self.is_refused = False

    def pass_on(self, attempt: Attempt, number: int) -> bool:
        """Send the request to the latest job: an earlier one may have finished instead. Call this repeatedly.

        Return False if the job cannot stop early, or has not started far enough to receive it.
        """
        job = attempt.latest_job()
        if self._sent_to == job:
            return True
        found = _host_here(attempt)
        if found is None:
            return False
        _, spec = found
        if not spec.writes_checkpoints:
            self.is_refused = True
            return False
        why = f"'taskgraph run' received {signal.Signals(number).name}"
        wait_s = wait_after(number, slurm.seconds_left(os.environ))
        if send(attempt, etcd_keys.request_stop(StopRequested(spec.ranks[0], why, wait_s=wait_s))):
            self._sent_to = job
        return True


def _host_here(attempt: Attempt) -> tuple[HostDir, KeeperSpec] | None:
    job = attempt.latest_job()
    return next((one for one in directories(shared_memory(), attempt.supervisor_id) if one[1].attempt == job), None)


@contextmanager
def _connected(attempt: Attempt) -> Iterator[Coordinator]:
    found = _host_here(attempt)
    if found is None:
        raise CoordinatorError("the job has not started")
    with connected(found[0]) as coordinator:
        yield coordinator


def connected(directory: HostDir) -> closing[Coordinator]:
    """Connect to the etcd of the job that has a directory on this machine. Raises OSError if that is gone."""
    from taskgraph.core.etcd.client import EtcdCoordinator  # imports gRPC, which few supervisors need

    spec = KeeperSpec.decode(directory.spec.read_text(encoding="utf-8"))
    access = EtcdAccess.decode(directory.etcd_access.read_text(encoding="utf-8")).within(_OPERATION_S)
    return closing(EtcdCoordinator(access, spec.job, spec.attempt_id))
