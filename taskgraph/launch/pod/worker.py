"""A pod other than pod 0: it remembers the run, keeps its snapshots, and ends when pod 0 says so."""

from __future__ import annotations

import time
from collections.abc import Callable

from taskgraph.core.system.processes import kill
from taskgraph.launch.kubernetes.daemon import daemons
from taskgraph.launch.pod.agent import Agent
from taskgraph.launch.pod.holdings import holdings
from taskgraph.launch.pod.notice import PodNotice
from taskgraph.launch.pods import QUIET_S, REPLACE, Pod

LOOK_S = 0.2
_ALONE_S = 20.0
"""How long ranks may run without a word of pod 0, in seconds. Later they would give up on its etcd, and the keeper
would take that for the end of the job and remove the snapshots."""


def work(agent: Agent, notice: PodNotice, say: Callable[[str], None]) -> int:
    """Serve pod 0, and those that replace it. Return the exit status of the pod."""
    followed, heard_at = "", time.monotonic()
    say(f"pod {agent.me.index} is waiting for pod 0, whose log has the output of all ranks")
    while True:
        first = next((pod for pod in agent.pods() if pod.index == 0), None)
        run = agent.me.run if first is None or first.run is None else first.run
        agent.report(run=run, held=holdings(run, agent.me.held), is_leaving=notice.is_given)
        if run is not None and run.status == 0:
            return 0
        if notice.is_given and _may_leave(agent.me, first, notice):
            return REPLACE
        if first is not None:
            if first.address != followed:
                say(f"pod 0 is at {first.address}")
            followed, heard_at = first.address, time.monotonic()
        elif followed and time.monotonic() - heard_at > _ALONE_S:
            say("pod 0 is not responding: this pod keeps its snapshots for its replacement")
            followed = ""
            for daemon in daemons():
                kill(daemon)
        time.sleep(LOOK_S)


def _may_leave(me: Pod, first: Pod | None, notice: PodNotice) -> bool:
    if notice.is_due or (me.run is not None and me.run.status is not None):
        return True
    if first is None:
        return not me.held and notice.since_s > QUIET_S
    return me.address in first.dismissed
