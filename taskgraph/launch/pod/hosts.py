"""The pods that answer, as the hosts of a job."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping

from taskgraph.launch.pod.agent import REPORT_S, Agent
from taskgraph.launch.pod.plan import PodPlan
from taskgraph.launch.pods import Pod, PodRun, awaited

_REMIND_S = 60.0


class PodHosts:
    """The `Hosts` and the `Orchestrator` of the supervisor in pod 0. Hosts are named by their addresses."""

    def __init__(self, agent: Agent, plan: PodPlan, say: Callable[[str], None]) -> None:
        self._agent, self._plan, self._say = agent, plan, say

    def answering(self, running: Collection[str] | None) -> Mapping[str, int]:
        """Return the slots of each pod, at once: this one, then those of the last attempt, then the others.

        A pod that leaves counts only while it has snapshots to hand over.
        """
        me = self._agent.me
        members = () if me.run is None else me.run.members
        pods = [pod for pod in self._staying() if pod.index == 0 or pod.held or not pod.is_leaving]
        pods.sort(key=lambda pod: pod.index != 0 and (pod.index, pod.address) not in members)
        return {pod.address: self._plan.ranks for pod in pods}

    def has_lost(self, hosts: Collection[str]) -> bool:
        """Return True if one of these pods does not answer, or is about to end."""
        return not {pod.address for pod in self._staying()}.issuperset(hosts)

    def _staying(self) -> list[Pod]:
        return [pod for pod in self._agent.pods() if pod.address not in self._agent.me.dismissed]

    def wait_for_hosts(self) -> None:
        """Wait until there are the pods that the next attempt needs."""
        self.gather(lambda pods: self._agent.me.run)

    def gather(self, run_of: Callable[[list[Pod]], PodRun | None]) -> list[Pod]:
        """Do the same, with the run that the pods tell of. Return them."""
        began, said_at = time.monotonic(), -_REMIND_S
        while True:
            pods = self._staying()
            waited_s = time.monotonic() - began
            missing = awaited(pods, run_of(pods), self._plan.pods, waited_s, self._plan.patience_s)
            if not missing:
                return pods
            if waited_s > 2 * REPORT_S and waited_s - said_at > _REMIND_S:
                said_at = waited_s
                more = f" and {len(missing) - 10} more" if missing[10:] else ""
                self._say(f"waiting for pod{'s' if len(missing) > 1 else ''} {', '.join(map(str, missing[:10]))}{more}")
            time.sleep(REPORT_S / 5)
