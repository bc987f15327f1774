"""Decide how long a keeper holds the snapshots of its host for the next attempt of the job.

With ``--no-kill``, Slurm keeps a job running after the loss of its first host, even though the launcher and the
supervisor ran there. The keepers of the other hosts then have to requeue the job.

In a pod, the keeper holds the snapshots as long as the pod's agent lives, since Kubernetes may take minutes to replace
pod 0.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from taskgraph.config import from_environment
from taskgraph.core.protocol.keeper_phases import HOLD_S
from taskgraph.core.system import slurm
from taskgraph.core.system.processes import Process, alive, all_processes, environment_of
from taskgraph.core.system.slurm import BatchState
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError

log = logging.getLogger(__name__)

AGENT = "TG_POD_AGENT"
"""The environment variable through which a pod's agent identifies its process to everything that it starts."""
_QUERY_S = 5.0
_SLURM_HOLD_S = 3600.0
"""The longest time to hold the snapshots in a Slurm job, in seconds. It is long because Slurm may notice a loss late,
and because we stop earlier if Slurm says that the job is over."""


class RelaunchWait:
    """Tells a keeper that is holding snapshots whether another attempt may still come.

    Parameters
    ----------
    supervisor
        The supervisor's process, if it runs on this machine. Otherwise the pod's agent, if any, is watched instead.
    attempt
        The attempt of this keeper. A process of a later attempt proves that the supervisor is alive somewhere.
    turn, turns
        This keeper asks Slurm in round `turn` out of every `turns` rounds. Keepers take turns so that the rate of
        requests does not grow with the number of hosts.
    batch_state
        Returns the state of the allocation in which this process was started, given the environment.
    requeue
        Asks the batch system to run the job again. Returns True if it will.
    """

    def __init__(
        self,
        supervisor: Process | None,
        attempt: SupervisedAttempt | None = None,
        *,
        turn: int = 0,
        turns: int = 1,
        batch_state: Callable[[Mapping[str, str]], BatchState] = slurm.batch_state,
        requeue: Callable[[Mapping[str, str]], bool] = slurm.requeue_deserted,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._supervisor = supervisor or _agent(os.environ)
        self._attempt = attempt
        self._has_turn = itertools.cycle(one == turn for one in range(turns))
        self._batch_state = batch_state
        self._requeue = requeue
        self._clock = clock
        self._queried_at = self._began = -math.inf
        self._awaited_s = 0.0  # from the first query until a later attempt was last seen
        self._state = BatchState.RUNS

    @property
    def limit_s(self) -> float:
        """The longest time to hold the snapshots, in seconds."""
        if self._supervisor is not None:
            return math.inf
        return self._awaited_s + (_SLURM_HOLD_S if slurm.in_batch_job(os.environ) else HOLD_S)

    def is_expected(self) -> bool:
        """Return True if another attempt may come."""
        if self._supervisor is not None:
            return alive(self._supervisor)
        now = self._clock()
        if self._state is BatchState.RUNS and now - self._queried_at >= _QUERY_S:
            self._queried_at, self._began = now, now if self._began == -math.inf else self._began
            if self._attempt is not None and _has_successor(self._attempt):
                self._awaited_s = now - self._began
            if next(self._has_turn):
                self._state = self._batch_state(os.environ)
        return self._state is BatchState.RUNS

    def hand_back(self) -> None:
        """Requeue the batch job if it has lost the host that ran its script."""
        if self._state is BatchState.DESERTED:
            try:
                queued = self._requeue(os.environ)
            except UsageError as error:
                log.warning("the job cannot be requeued: %s", error)
            else:
                refused = "the job is not requeued: --requeue was not given, or another host has requeued it"
                log.info("%s", "the job is requeued" if queued else refused)


def _has_successor(attempt: SupervisedAttempt) -> bool:
    """Return whether a later attempt has a process on this machine, such as a rank that has not reached its loop."""
    for process in all_processes():
        with suppress(OSError, UsageError):  # it belongs to another user, or has just ended
            other = SupervisedAttempt.of(from_environment("supervised", environment_of(process)))
            if other is not None and other.supervisor_id == attempt.supervisor_id and other.number > attempt.number:
                return True
    return False


def _agent(environ: Mapping[str, str]) -> Process | None:
    return Process(*map(int, environ[AGENT].split())) if AGENT in environ else None
