"""Pod 0: it supervises the run on the pods that answer, and decides when pods may end.

The main thread is the supervisor's. A second one keeps the other pods informed, and acts on SIGTERM.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from taskgraph.core.protocol.attempts import ATTEMPTS
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.rank.start.inheritance import directories
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.errors import TaskgraphError
from taskgraph.launch.pod.agent import REPORT_S, Agent
from taskgraph.launch.pod.holdings import holdings
from taskgraph.launch.pod.hosts import PodHosts
from taskgraph.launch.pod.notice import PodNotice
from taskgraph.launch.pod.plan import PodPlan
from taskgraph.launch.pod.succession import noted, take_over
from taskgraph.launch.pod.worker import LOOK_S
from taskgraph.launch.pods import FAILED, REPLACE, Departures, Pod, PodRun, PodStop, may_have_begun, remembered
from taskgraph.launch.supervisor.attempt import Attempt
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.supervisor import Supervisor

_FAREWELL_S = 10.0
"""How long the other pods may take to end after they were told to, in seconds."""
_KUBELET_S = 5.0
"""How long Kubernetes may take to notice that, in seconds. When pod 0 succeeds, it deletes pods that seem to run."""


class Leader:
    """The work of pod 0."""

    def __init__(self, agent: Agent, notice: PodNotice, plan: PodPlan, say: Callable[[str], None]) -> None:
        self._agent, self._notice, self._plan, self._say = agent, notice, plan, say
        self._hosts = PodHosts(agent, plan, say)
        self._departures = Departures(plan.grace_s)
        self._supervisor: Supervisor | None = None
        self._is_over = threading.Event()
        self._is_stopping = False
        self._announced = -1
        self._writes_checkpoints: bool | None = None

    def run(self) -> int:
        """Run the job to its end, or until this pod has to leave. Return the exit status of the pod."""
        watcher = threading.Thread(target=self._watch, name="taskgraph-pods", daemon=True)
        watcher.start()
        try:
            status = self._supervise()
        except TaskgraphError as error:
            self._say(str(error))
            status = 1
        finally:
            self._is_over.set()
            watcher.join()
        if status == STOPPED_EARLY or (self._is_stopping and status == 128 + signal.SIGTERM):
            if status == STOPPED_EARLY:
                self._say("the job has stopped with a checkpoint: the next pods will resume from it")
            self._leave()
        self._agent.report(run=replace(self._agent.me.run or PodRun(supervisor_id=""), status=status))
        if status:
            self._say(f"the program failed with status {status}, so the Kubernetes Job fails too")
            time.sleep(2 * REPORT_S)  # the others stay until Kubernetes ends them: else it might delete this log
            return FAILED
        if len(self._agent.pods()) > 1:
            self._wait_until(lambda pods: len(pods) == 1)
            time.sleep(_KUBELET_S)
        return 0

    # ---- the main thread ----

    def _supervise(self) -> int:
        if self._agent.me.predecessors:
            time.sleep(2 * REPORT_S)  # the first pod that answers may be enough, but all others are about to
        pods = self._hosts.gather(remembered)
        run = remembered(pods)
        if run is not None and run.status is not None:
            return run.status
        first = self._first_attempt(run, pods)
        run = run or PodRun(supervisor_id=first.supervisor_id, job=0 if first.number else None)
        self._agent.report(run=replace(run, attempt=first.number))
        identity = self._agent.identity
        ssh = f"{sys.executable} -P {Path(__file__).with_name('__main__.py')}"
        options = ["--prtemca", "plm_ssh_agent", f"{ssh} {identity.port} {identity.secret} {identity.uid}"]
        options += ["--prtemca", "plm_ssh_no_tree_spawn", "1"]
        options += ["--bind-to", "none"]  # the pods of a node would all take its first cores
        launch = Launch(
            program=self._plan.program,
            environ=os.environ,
            options=options,
            hosts=self._hosts,
            ranks=first.first_ranks if first.has_state else None,
            torch=self._plan.torch,
            relaunches=ATTEMPTS - 1,
        )
        limit, hang_timeout_s = ATTEMPTS - 1 - first.number, self._plan.hang_timeout_s
        self._supervisor = Supervisor(launch, limit, self._say, hang_timeout_s=hang_timeout_s, orchestrator=self._hosts)
        return self._supervisor.run(first)

    def _first_attempt(self, run: PodRun | None, pods: list[Pod]) -> Attempt:
        if run is not None:
            self._say(
                "a new pod 0 is taking over the run" + ("" if run.job is not None else ", and restarting the program")
            )
            return take_over(run)
        if may_have_begun(pods, self._plan.pods):
            self._say("all pods are new, so the run can resume only from a checkpoint")
            ranks = self._plan.pods * self._plan.ranks
            return take_over(PodRun(supervisor_id=Attempt.new_id(), ranks=ranks, job=0))
        return Attempt.begin()

    # ---- the second thread ----

    def _watch(self) -> None:
        try:
            while not self._is_over.wait(LOOK_S):
                pods, dismissed = self._agent.pods(), self._agent.me.dismissed
                still_there = tuple(pod.address for pod in pods if pod.is_leaving and pod.address in dismissed)
                self._agent.report(is_leaving=self._notice.is_given, dismissed=still_there)  # addresses are used again
                with suppress(OSError):  # the supervisor has just removed its directory
                    self._note_run()
                self._heed(self._departures.judge(self._agent.pods(), time.monotonic()))
        except Exception:  # without this thread no pod could leave in order; a new pod 0 takes over
            traceback.print_exc()
            os._exit(1)

    def _note_run(self) -> None:
        me, running = self._agent.me, None if self._supervisor is None else self._supervisor.running
        if me.run is None or running is None:
            return
        run = noted(me.run, running, self._agent.pods())
        self._agent.report(run=run, held=holdings(run, me.held))
        if run.attempt != self._announced and running.attempt.has_begun:
            self._announced, count = run.attempt, len(run.members)
            self._say(f"the job runs on {count} pod{'s' if count > 1 else ''}")
            for _, spec in directories(shared_memory(), run.supervisor_id):
                self._writes_checkpoints = spec.writes_checkpoints

    def _heed(self, verdict: Pod | PodStop | None) -> None:
        me = self._agent.me
        if self._notice.is_due:
            self._say("pod 0 must terminate now")
            self._leave()
        if self._is_stopping or verdict is None:
            return
        if isinstance(verdict, PodStop):
            self._stop(verdict)
        elif verdict.address not in me.dismissed:
            self._say(f"pod {verdict.index} is leaving; the other pods have its state")
            if verdict.index == 0:
                os._exit(REPLACE)  # an orderly end of the supervisor would end the run
            self._agent.report(dismissed=(verdict.address,))

    def _stop(self, why: PodStop) -> None:
        """Let the job write a checkpoint. Between two attempts it cannot, so that waits for the next one."""
        run, running = self._agent.me.run, None if self._supervisor is None else self._supervisor.running
        if run is None or run.job is None or self._writes_checkpoints is False:
            if why is PodStop.ALL_LEAVE and (run is None or run.job is None):
                self._leave()
            if why is PodStop.ALL_LEAVE:
                self._say(
                    "all pods are terminating, and the job has no checkpoints: its state is lost. Use --volume or "
                    "--checkpoint"
                )
                self._leave()
        elif self._supervisor is not None and running is not None and running.computes:
            self._say(
                "all pods are terminating"
                if why is PodStop.ALL_LEAVE
                else "a pod is terminating, and no other pod has a copy of its state"
            )
            self._is_stopping = True
            self._supervisor.receive(signal.SIGTERM)

    # ---- both ----

    def _leave(self) -> NoReturn:
        """End this pod, and those that wait for its word, although the job is not over."""
        self._agent.report(dismissed=tuple(pod.address for pod in self._agent.pods()[1:] if pod.is_leaving))
        if not self._notice.is_due:
            self._wait_until(lambda pods: not any(pod.is_leaving and pod.index for pod in pods))
        os._exit(REPLACE)

    def _wait_until(self, holds: Callable[[list[Pod]], bool]) -> None:
        deadline = time.monotonic() + _FAREWELL_S
        while not holds(self._agent.pods()) and time.monotonic() < deadline:
            time.sleep(LOOK_S)
