"""Passes a request to end the job from the supervisor to the job, which writes a checkpoint first if it can.

The request goes through etcd, because a launcher may swallow a signal, or kill the ranks. A rank that gets such a
signal passes it on in the same way.
"""

from __future__ import annotations

import logging
import os
import signal
from contextlib import closing, suppress

from taskgraph.backends import slurm
from taskgraph.backends.etcd_access import EtcdAccess
from taskgraph.errors import TaskgraphError
from taskgraph.protocol import etcd_keys
from taskgraph.protocol.etcd_keys import StopRequested
from taskgraph.protocol.stopping import wait_after
from taskgraph.runtime.host.directory import HostDir
from taskgraph.runtime.host.keeper_spec import KeeperSpec
from taskgraph.runtime.host.supervised import SupervisedAttempt
from taskgraph.runtime.host.user_directory import shared_memory
from taskgraph.runtime.start.inheritance import directories

log = logging.getLogger(__name__)

_OPERATION_S = 2.0


class StopRequest:
    """A request to stop early, and whether the job has received it.

    Attributes
    ----------
    is_refused
        Whether the job could not stop early, because it has no checkpoints.
    """

    def __init__(self) -> None:
        self._sent = self.is_refused = False

    def begin(self) -> None:
        """Reset, because a new attempt begins, which has not received the request."""
        self._sent = False

    def pass_on(self, attempt: SupervisedAttempt, number: int) -> bool:
        """Send the request to the job.

        Return False if the job cannot stop early, or has not started far enough to receive it.
        """
        if self._sent:
            return True
        for directory, spec in directories(shared_memory(), attempt.supervisor_id):
            if spec.attempt == attempt.latest_job():
                if not spec.writes_checkpoints:
                    self.is_refused = True
                    return False
                with suppress(TaskgraphError, OSError):  # etcd does not run yet, or is away: the caller tries again
                    self._send(directory, spec, number)
                    self._sent = True
                return True
        return False

    def _send(self, directory: HostDir, spec: KeeperSpec, number: int) -> None:
        from taskgraph.backends.etcd import EtcdCoordinator  # imports gRPC, which few supervisors need

        access = EtcdAccess.decode(directory.etcd_access.read_text(encoding="utf-8")).within(_OPERATION_S)
        why = f"'taskgraph run' got {signal.Signals(number).name}"
        wait_s = wait_after(number, slurm.seconds_left(os.environ))
        request = etcd_keys.request_stop(StopRequested(spec.ranks[0], why, wait_s=wait_s))
        with closing(EtcdCoordinator(access, spec.job, spec.attempt_id)) as coordinator:
            coordinator.write(request.entries, absent=request.absent)
