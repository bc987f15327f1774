"""Bring a job that runs on too few processes back to its strength, by another launch.

The new launcher starts while the old ranks compute, and its ranks wait before they touch the job's state. Then the old
ranks end at their next boundary. So a launch that fails, or that defines another job, costs the job nothing.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.paths import listed
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.core.protocol.strength import Plan, changes, gain_s, load_of
from taskgraph.core.system.fingerprints import is_unchanged
from taskgraph.core.system.invocation import shown
from taskgraph.core.system.launcher import has_lost_rank
from taskgraph.core.system.memory import available_memory
from taskgraph.launch.supervisor import requests
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.running import Running

ASK_S = 3.0
"""How often the hosts are asked while more of them would make the job faster, in seconds."""
_START_S = 60.0
"""The new ranks may take five times the duration of a launch to start, plus this many seconds."""
_FORK_S = 1.0
"""How long a launcher may have only some of its ranks on this machine, in seconds."""
_RETRY_S = 2.0


class Replacement:
    """Watches one attempt, and prepares the next one when that pays.

    Parameters
    ----------
    takes_all
        Whether to relaunch for every added slot, even without a gain in speed, since a new host also holds backups. A
        job that is about to end is left alone.

    Attributes
    ----------
    plan
        The plan of the next attempt, once there shall be one.
    successor
        The next attempt, if it has started already.
    is_requested
        Whether the job was told to end at its next boundary.
    """

    def __init__(
        self, launch: Launch, running: Running, say: Callable[[str], None], *, takes_all: bool = False
    ) -> None:
        self._takes_all = takes_all
        self._launch, self._running, self._say = launch, running, say
        self._asking: Future[Plan] | None = None
        self._offer: Plan | None = None
        self._ask_at = self._try_at = -math.inf
        self._retry_s, self._short_since = _RETRY_S, math.inf
        self._seen: Pulse | None = None
        self.plan: Plan | None = None
        self.successor: Running | None = None
        self.is_requested = False

    def look(self, pulse: Pulse) -> None:
        """Do what is due."""
        if self.is_requested or pulse.began_at is None or pulse.needs.declines_replacement:
            return
        seen, self._seen = self._seen, pulse
        if seen is not None and seen.hosts != pulse.hosts:
            self.cancel()  # the lost host may be among the new ones
        launch_s = pulse.began_at - self._running.started_at
        if self.plan is None and (pulse.ledger.load > 1 or self._takes_all) and time.monotonic() >= self._try_at:
            self._consider(pulse, launch_s)
        if self.successor is not None and not self.successor.attempt.is_ready:
            self._watch_start(self.successor, launch_s)
        elif self.successor is not None and (differing := _differences(self._running, self.successor)):
            self._say(f"the new ranks defined a different job: {differing}. The job continues on its old ranks")
            self.cancel()
            self._try_at = math.inf
        elif self.plan is not None and not self._refuses_edits():
            self.is_requested = requests.send(self._running.attempt, etcd_keys.ask_for(etcd_keys.JobRequest.PAUSE))

    def cancel(self) -> None:
        """Give up the next attempt."""
        successor, self.successor, self.plan = self.successor, None, None
        self._asking, self._offer, self._ask_at = None, None, -math.inf
        if successor is not None:
            self._short_since = math.inf
            successor.end()
            successor.attempt.forget()

    def _consider(self, pulse: Pulse, launch_s: float) -> None:
        running, plan = self._running, self._offered(pulse)
        if plan is None or (pulse.ranks == running.plan.ranks and plan.capacity <= running.plan.capacity):
            return
        gained_s = gain_s(pulse, load_of(plan, pulse), trusts_model=not running.command.is_crowded)
        starts = f"starting {plan.ranks} new ranks"
        if gained_s > launch_s:
            starts += f", which saves about {_rough(gained_s)} of the remaining time"
        elif (
            not self._takes_all or plan.capacity <= min(pulse.ranks, running.plan.capacity) or _ends_in(pulse, launch_s)
        ):
            return
        if self._refuses_edits():
            return
        self.plan = plan
        self._say("; ".join(filter(None, [changes(running.plan, plan), starts])))
        job = running.attempt.latest_job()
        # With tg.steps, and before a second job, the program does real work until it reaches the place to wait.
        if not pulse.needs.calls_engine and job.job == 0 and _has_memory_for(running):
            attempt = running.attempt.next()
            attempt.hold()
            self.successor = Running(
                attempt, plan, self._launch.command(plan, is_again=True), self._launch.environ_of_ranks
            )

    def _refuses_edits(self) -> bool:
        """Keep the old ranks for good if the user has edited the program's files, which new ranks would then use."""
        files = self._running.attempt.latest_job().last_files()
        if edited := [shown(path) for path, digest in files.items() if not is_unchanged(path, digest)]:
            self._say(f"new ranks would use edited files: {listed(edited)}. The job continues on its old ranks")
            self.cancel()
            self._try_at = math.inf
        return bool(edited)

    def _offered(self, pulse: Pulse) -> Plan | None:
        """Return the best plan for the hosts that have last answered. A thread asks them, since some may be silent."""
        attempt = self._running.attempt
        self._launch.has_devices = attempt.has_devices

        def plan() -> Plan:
            return self._launch.plan(
                self._running.plan,
                attempt.first_ranks,
                pulse,
                attempt.deaths_by_host(),
                needs_all=not pulse.needs.recovers_in_place,
                running=pulse.hosts,
            )

        if self._launch.is_on_this_machine:
            return plan()
        if self._asking is not None and self._asking.done():
            self._offer, self._asking, self._ask_at = self._asking.result(), None, time.monotonic() + ASK_S
        elif self._asking is None and time.monotonic() >= self._ask_at:
            pool = ThreadPoolExecutor(1)
            self._offer, self._asking = None, pool.submit(plan)
            pool.shutdown(wait=False)
        return self._offer

    def _watch_start(self, successor: Running, launch_s: float) -> None:
        status, limit_s, now = successor.launcher.poll(), _START_S + 5 * launch_s, time.time()
        self._short_since = min(self._short_since, now) if has_lost_rank(successor.launcher.pid) else math.inf
        how = ""
        if status is not None:
            how = f"exited with status {status}"
        elif now - self._short_since > _FORK_S:
            how = "lost a process while starting"
        elif now - successor.started_at > limit_s:
            how = f"did not start within {limit_s:.0f} s"
        if how:
            self._say(
                f"the new ranks {how}; the job continues unchanged, and will try again in {_rough(self._retry_s)}"
            )
            self.cancel()
            self._try_at, self._retry_s = time.monotonic() + self._retry_s, 2 * self._retry_s


def _differences(old: Running, new: Running) -> str:
    before, now = old.attempt.identity, new.attempt.identity
    if before == now:
        return ""
    from taskgraph.core.checkpoints.inputs import (
        differences,
    )  # it imports NumPy, which a supervisor does not need otherwise

    return "; ".join(differences(before, now)[:5])


def _ends_in(pulse: Pulse, seconds: float) -> bool:
    step_s = pulse.ledger.current_step_s or pulse.ledger.step_s
    return pulse.steps_left is not None and pulse.steps_left * step_s <= seconds


def _has_memory_for(running: Running) -> bool:
    """Return True if this machine has room for its ranks a second time. The other hosts count as alike."""
    import psutil

    try:
        largest = max((psutil.Process(rank.pid).memory_info().rss for rank in running.ranks_here()), default=0)
    except psutil.Error:  # a rank has just died
        return False
    return bool(largest * max(running.plan.ranks_of.values()) < available_memory())


def _rough(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 300 else f"{seconds / 60:.0f} min"
