"""The periodic tasks of a sidecar, such as renewing the lease of its host, and their schedule."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Sequence
from typing import Protocol

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.tombstone import STOPPED_S
from taskgraph.core.system.processes import Process
from taskgraph.errors import CoordinatorError, CoordinatorUnreachable, RunReplaced, RunWiped
from taskgraph.ids import Epoch, Host

log = logging.getLogger(__name__)

RETRY_S = 0.5
TICK_S = 0.5
"""The interval of the ticks to which a rank aligns its periodic tasks, in seconds. A task with a shorter period, such
as showing the progress, runs more often."""


class Schedule:
    """Runs periodic tasks when they are due.

    Parameters
    ----------
    periodic
        The tasks. Each is due at once.
    clock
        A monotonic clock, in seconds.
    time_of_day
        Returns the seconds since 1970. If it is given, each task is moved forward to a tick of this clock. A process
        then wakes once for all its tasks, and all ranks wake at the same time. Otherwise each step of the job would be
        delayed by a different rank.
    """

    def __init__(
        self,
        periodic: Sequence[PeriodicTask],
        clock: Callable[[], float],
        time_of_day: Callable[[], float] | None = None,
    ) -> None:
        self._time_of_day = time_of_day
        self._due = dict.fromkeys(periodic, -math.inf)
        self._clock = clock

    def run_once(self, coordinator: Coordinator, has_etcd: bool, limit_s: float) -> float:
        """Run the tasks that are due. Return the seconds until the next one is due, at most `limit_s`.

        Parameters
        ----------
        coordinator
            Passed to the tasks.
        has_etcd
            Whether to run the tasks that need etcd.
        limit_s
            The maximum to return.
        """
        for task, due in self._due.items():
            if task.needs_etcd and not has_etcd:
                continue
            now = self._clock()
            if now >= due:
                try:
                    due = self._at_tick(now, task.run(coordinator, now))
                except CoordinatorUnreachable as error:
                    log.debug("retrying %s: %s", type(task).__name__, error)
                    due = now + RETRY_S
                self._due[task] = due
            limit_s = min(limit_s, due - now)
        return limit_s

    def _at_tick(self, now: float, delay_s: float) -> float:
        if self._time_of_day is None or delay_s <= 0:
            return now + delay_s
        return now + delay_s - (now - self._clock() + self._time_of_day()) % min(delay_s, TICK_S)

    def hurry(self) -> None:
        """Make every task due now."""
        self._due = dict.fromkeys(self._due, -math.inf)

    def finish(self, coordinator: Coordinator, has_etcd: bool) -> None:
        """Call `finish` on each task. An exception in one does not stop the others."""
        for task in self._due:
            if task.needs_etcd and not has_etcd:
                continue
            try:
                task.finish(coordinator)
            except Exception as error:
                log.debug("%s did not finish: %s", type(task).__name__, error)


class PeriodicTask(Protocol):
    """Something that a sidecar does periodically.

    Only the sidecar's thread calls it, and only while the run is ours.
    """

    needs_etcd: bool
    """Whether the task is skipped while etcd is away."""

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Run the task. Return the seconds until it is due again.

        After a `CoordinatorUnreachable` it is soon tried again. Any other exception is a failure of the sidecar.
        """

    def finish(self, coordinator: Coordinator) -> None:
        """Do any remaining work when the sidecar closes. Not called if the task needs etcd and etcd is unavailable."""


class Show:
    """Shows the progress of the job to the user.

    Parameters
    ----------
    epoch
        Returns the current epoch, or None if another rank shows the progress.
    """

    needs_etcd = False
    EVERY_S = 0.1
    ASK_AGAIN_S = 1.0

    def __init__(self, epoch: Callable[[], Epoch | None], show: Callable[[Epoch], None]) -> None:
        self._epoch = epoch
        self._show = show

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Show the current epoch."""
        epoch = self._epoch()
        if epoch is None:
            return self.ASK_AGAIN_S
        self._show(epoch)
        return self.EVERY_S

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing: the main thread shows the last epoch when it has finished."""


class HostLease:
    """Renews the lease of a host, so that the key ``hosts/<h>`` disappears `ttl_s` seconds after this process does.

    If all ranks of the host have been stopped for a while, the lease holds ``hosts/<h>/stopped`` instead. Any host that
    is still running then reports this one as silent. If none is running, the whole job was stopped, and all hosts
    resume together.

    Parameters
    ----------
    all_stopped
        Returns True if all ranks of the host are stopped.
    """

    needs_etcd = True
    AGAIN_S = 0.1

    def __init__(
        self, host: Host, process: Process, ttl_s: float, all_stopped: Callable[[], bool] = lambda: False
    ) -> None:
        self._host = host
        self._key = etcd_keys.host_key(host)
        self._all_stopped = all_stopped
        self._stopped_at: float | None = None
        self._value = json.dumps({"pid": process.pid, "start": process.start}).encode()
        self._ttl_s = ttl_s
        self._lease: int | None = None

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Renew the lease. Open a new one if it has expired, or if the key has changed."""
        former, key = self._lease, self._key_at(now)
        if key != self._key:
            self._lease, self._key = None, key
        if self._lease is None or not coordinator.renew(self._lease):
            self._lease = coordinator.grant(self._ttl_s)
            self._put(coordinator)
            if former is not None:
                coordinator.revoke(former)
        return self._ttl_s / 3 if self._lease is not None else self.AGAIN_S

    def _key_at(self, now: float) -> str:
        if not self._all_stopped():
            self._stopped_at = None
        elif self._stopped_at is None:
            self._stopped_at = now
        elif now - self._stopped_at >= STOPPED_S:
            return etcd_keys.stopped_key(self._host)
        return etcd_keys.host_key(self._host)

    def _put(self, coordinator: Coordinator) -> None:
        lease, self._lease = self._lease, None  # if the write fails, the next attempt opens a new lease
        try:
            coordinator.write({self._key: self._value}, lease=lease)
        except (CoordinatorUnreachable, RunReplaced, RunWiped):
            raise
        except CoordinatorError as error:
            log.warning("the lease of this host expired before it was used: %s", error)  # this process was suspended
        else:
            self._lease = lease

    def finish(self, coordinator: Coordinator) -> None:
        """Revoke the lease, so that the other hosts need not wait until it expires."""
        if self._lease is not None:
            coordinator.revoke(self._lease)
