"""Notice that a job makes no step although its ranks live, and end the attempt with their stacks."""

from __future__ import annotations

import time
from collections.abc import Callable

from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.core.protocol.stacks import describe
from taskgraph.launch.supervisor import requests
from taskgraph.launch.supervisor.running import Running

_TICK_S = 2.0
"""A longer time between two looks does not count, in seconds: the whole job was suspended."""


class HangWatch:
    """Watches the steps of one attempt.

    Parameters
    ----------
    timeout_s
        How long a step may take.
    start_s
        How much longer the attempt may take to come back to its loop. None: there is no limit before its first step.

    Attributes
    ----------
    why
        Why the attempt was ended. Empty: it was not.
    """

    def __init__(self, running: Running, timeout_s: float, start_s: float | None, say: Callable[[str], None]) -> None:
        self._running, self._timeout_s, self._start_s, self._say = running, timeout_s, start_s, say
        self._seen: object = None
        self._looked_at, self._still_s = time.monotonic(), 0.0
        self.why = ""

    def look(self, pulse: Pulse | None) -> None:
        """End the attempt if it has stood still for too long. `pulse` is None until it has given one."""
        now = time.monotonic()
        self._still_s, self._looked_at = self._still_s + min(now - self._looked_at, _TICK_S), now
        seen: object
        if pulse is None or pulse.began_at is None:
            seen, where, more_s = None, "before its first step", self._start_s
        elif (own := pulse.own_progress) is not None:
            seen, where = (own, pulse.position.beats, pulse.ranks), f"after {own}"
            more_s = 0.0 if pulse.position.is_in_loop and own.is_timed else None
        else:
            seen, where = (pulse.position, pulse.ranks), f"in {pulse.position}"
            more_s = 0.0 if pulse.position.is_in_loop else None
        if seen != self._seen or more_s is None or self._running.attempt.latest_job().has_ended:
            self._seen, self._still_s = seen, 0.0
        elif self._still_s > self._timeout_s + more_s and not self.why:
            self._end(f"the job has hung for {self._still_s:.0f} s {where}", pulse)

    def _end(self, why: str, pulse: Pulse | None) -> None:
        self.why, attempt = why, self._running.attempt
        hosts = len(self._running.plan.ranks_of if pulse is None else pulse.hosts)
        self._say(f"{why}\n{describe(requests.ask_for_stacks(attempt, hosts))}".rstrip())
        attempt.latest_job().lost(why)
        if not requests.send(attempt, etcd_keys.end_job(Ending(status=1, message=why, lost=True, is_asked_for=True))):
            self._running.end()
