"""The supervisor of a job: starts its launcher, and starts it again if it ends before the job is over.

`core.protocol.relaunch` decides what to do when a launcher has ended. The job itself reports its state through
`taskgraph.core.system.supervised`. Nothing of the job outlives the supervisor: if it dies, the kernel kills the
launcher, and the keepers clean up. Otherwise the supervisor removes at its end what is left.
"""

from __future__ import annotations

import math
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from types import FrameType

from taskgraph.config import from_environment
from taskgraph.core.engine.host.early_failures import take_failures
from taskgraph.core.engine.host.stale_runs import remove_stale_runs
from taskgraph.core.engine.host.start_cleanup import wait_for_orphans
from taskgraph.core.engine.keeper.guard import find_keepers
from taskgraph.core.program_needs import OF_GRAPHS, OF_STEPS
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.protocol.relaunch import ENDING, STOPPING, Done, EndedAttempt, GiveUp, Outcome, Wish, after
from taskgraph.core.protocol.strength import Plan, changes
from taskgraph.core.rank.start import inheritance
from taskgraph.core.rank.sweeper.step import SweeperSpec, sweeping
from taskgraph.core.record.commands import STOPPED_BY_USER
from taskgraph.core.system import slurm
from taskgraph.core.system.driver_source import shows_job
from taskgraph.core.system.processes import Process
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.errors import TaskgraphError
from taskgraph.launch.hosts import Orchestrator
from taskgraph.launch.supervisor.aftermath import Aftermath, LacksHosts
from taskgraph.launch.supervisor.attempt import Attempt
from taskgraph.launch.supervisor.hang import HangWatch
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.replacement import Replacement
from taskgraph.launch.supervisor.requests import StopRequest
from taskgraph.launch.supervisor.running import LEAVE_S, Running, ignores_hangups

_LOOK_S, _HURRY_S, _PAUSE_S = 0.25, 0.05, 0.01
"""How often the supervisor looks, in seconds: usually, while new ranks start, and while the old ones end."""
_PROBE_S = 30.0
"""How long a job may take to begin before its hosts are probed for the first time, in seconds."""
_SEARCH_S = 1.0
"""How often it searches the processes of the job, in seconds."""
_HUNG_S = 5.0
"""How long a launcher may run without any rank on this machine, or without one that the others wait for, in seconds.
Open MPI's may wait forever for a lost host, and may hang if a rank ends while others start."""
_TERM_S = 20.0
"""How long a launcher may take to end after it was told to, in seconds: it waits for its ranks, on other hosts too."""


class Supervisor:
    """Runs one job, in as many attempts as it takes.

    Parameters
    ----------
    launch
        The program, and where it runs.
    limit
        The maximum number of relaunches.
    say
        Shows a message to the user.
    replaces
        Whether to launch the job again if it would be faster on the hosts that there are.
    hang_timeout_s
        The seconds without a step after which the job is relaunched. With None, it never is.
    orchestrator
        What replaces lost hosts, if anything does. The supervisor then leaves SIGTERM to its caller: see `receive`.
    """

    def __init__(
        self,
        launch: Launch,
        limit: int,
        say: Callable[[str], None],
        *,
        replaces: bool = True,
        hang_timeout_s: float | None = None,
        orchestrator: Orchestrator | None = None,
    ) -> None:
        self._launch = launch
        self._limit = limit
        self._say = say
        self._replaces = replaces
        self._hang_timeout_s = hang_timeout_s
        self._orchestrator = orchestrator
        self._running: Running | None = None
        self._replacement: Replacement | None = None
        self._retired: list[Running] = []
        self._notes: dict[str, str] = {}
        self._launch_s: float | None = None
        self._signals: list[int] = []
        self._ended_at: float | None = None
        self._has_said_early = False
        self._stop_request = StopRequest()
        self._attempts: list[EndedAttempt] = []
        self._aftermath = Aftermath(launch, say)
        self.was_stopped_by_user = False
        """Whether ``taskgraph stop`` has ended the job."""
        self.needs_fresh_start = False
        """Whether the job has failed only because it has to start afresh, which takes another run."""

    def run(self, first: Attempt | None = None, *, check_result: str = "") -> int:
        """Run the job to its end, and return its status.

        `first` continues the run of another supervisor. `check_result` is passed on to the ranks.
        """
        attempt = first or Attempt.begin()
        with ExitStack() as undo:
            undo.callback(attempt.close)
            undo.callback(self._end_what_is_left, attempt)
            self._install_handlers(undo)  # before the launch runs other programs
            if check_result:
                attempt.note_check_result(check_result)
            attempt = replace(attempt, first_ranks=attempt.first_ranks or self._launch.first.ranks)
            if self._launch.for_network:
                self._say(f"if a rank dies, the job is relaunched: {self._launch.for_network}")
            if hosts := self._hosts_of_sweepers:
                spec = SweeperSpec(launch_id=attempt.supervisor_id, hosts=hosts, starter=Process.current())
                undo.enter_context(sweeping(spec, self._launch.environ))
            while True:
                try:
                    outcome = self._try(attempt)
                except LacksHosts as error:
                    fewer = self._running and self._aftermath.fewer_ranks(self._running, attempt.first_ranks)
                    if not fewer:
                        return self._give_up(GiveUp(1, str(error)), is_of_hardware=True)
                    self._say(f"{error}. Continuing with {fewer} of {attempt.first_ranks} ranks, as --min-ranks allows")
                    attempt = replace(attempt, first_ranks=fewer)
                    continue
                if attempt.needs_fresh_start and not self._wish.end:
                    self._wait_for_keepers(attempt)
                    self._say("the stored job is another computation: launching the program again")
                    self.needs_fresh_start = True
                    return 1
                if isinstance(outcome, Done):
                    if outcome.status and attempt.number and self._running and self._attempts[-1].boundary is None:
                        self._aftermath.save(self._running, " in a checkpoint")  # the relaunch has refused to take it
                    self._wait_for_keepers(attempt)
                    self.was_stopped_by_user = STOPPED_BY_USER in outcome.why
                    is_failure = outcome.status != STOPPED_EARLY  # after a stop the ranks exit with 0
                    is_unsaid = (is_failure and not self._attempts[-1].status) or self._ended_at is not None
                    if outcome.status and is_unsaid:  # the launcher may have lost the output
                        how = "stopped" if outcome.status == STOPPED_EARLY else "failed"
                        self._say(f"the job has {how}: {outcome.why or f'its status is {outcome.status}'}")
                    return outcome.status
                if isinstance(outcome, GiveUp):
                    return self._give_up(outcome, is_of_hardware=self._attempts[-1].has_lost_device)
                was_paused, attempt = attempt.latest_job().is_paused, attempt.next()
                if not was_paused:
                    attempt.note_cause(outcome.why)
                    self._say(f"{outcome.why}: launching it again (relaunch {attempt.number})")

    @property
    def running(self) -> Running | None:
        """The current attempt, or between two attempts the last one."""
        return self._running

    @property
    def broken_hosts(self) -> list[str]:
        """The hosts whose devices are broken. Another run should do without them."""
        return self._aftermath.broken

    def receive(self, number: int) -> None:
        """Act as if this process had got a signal. Any thread may call this."""
        self._on_signal(number, None)

    @property
    def _hosts_of_sweepers(self) -> tuple[str, ...]:
        """The hosts on which Slurm would kill the keepers. Raises UsageError if the job needs srun, and has none."""
        hosts = () if self._launch.allocation is None else tuple(self._launch.allocation.slots)
        if len(hosts) > 1:
            slurm.find_srun(self._launch.environ)
        are_wanted = from_environment("sweepers", self._launch.environ) != 0
        return hosts if are_wanted and shutil.which("srun", path=self._launch.environ.get("PATH")) else ()

    # ---- one attempt ----

    def _try(self, attempt: Attempt) -> Outcome:
        if self._wish.end:  # a signal may have come between two attempts
            self._attempts.append(EndedAttempt(status=1, reached=False, interrupted=self._wish.end))
        else:
            running = self._running = self._start(attempt)
            replacement = self._replacement = Replacement(
                self._launch, running, self._say, takes_all=self._orchestrator is not None
            )
            ended = self._wait(running, replacement)
            # The launcher may return any status, even 0, if it has lost a host before the job.
            is_early = ended.boundary is None and ended.ending is None and not ended.interrupted
            may_have_failed = is_early and bool(ended.status or shows_job(self._launch.program))
            ended = replace(ended, lost_host=self._has_lost_host(running, probes=may_have_failed))
            self._attempts.append(replace(ended, failure=self._aftermath.failure_in(running, ended)))
            self._aftermath.suspect_variables(running, self._attempts[-1])
            self._retired.append(running)
            if not attempt.latest_job().is_paused:
                replacement.cancel()
        return after(self._attempts, self._limit)

    def _has_lost_host(self, running: Running, *, probes: bool) -> bool:
        """Return whether a host of an attempt is gone. Without an orchestrator only a probe tells, in seconds."""
        if self._orchestrator is not None:
            return self._orchestrator.has_lost(running.plan.ranks_of)
        return probes and self._launch.has_lost(running.plan.ranks_of, are_busy=running.launcher.returncode is None)

    def _start(self, attempt: Attempt) -> Running:
        replacement, self._replacement = self._replacement, None
        if replacement is not None and replacement.successor is not None:
            replacement.successor.attempt.release()
            return replacement.successor
        plan = (replacement and replacement.plan) or self._plan(attempt)
        if plan.crowding > 1 and attempt.number:
            self._say(
                f"the program needs all its {plan.ranks} ranks, so they share {plan.capacity} CPUs and run more slowly"
            )
        needs = OF_STEPS if attempt.has_state else OF_GRAPHS
        command = self._launch.command(plan, is_again=attempt.number > 0, needs=needs)
        return Running(attempt, plan, command, self._launch.environ_of_ranks)

    def _plan(self, attempt: Attempt) -> Plan:
        first, last = self._launch.first, self._running
        if attempt.number == 0:
            return first
        if self._orchestrator is not None and last is not None:
            self._orchestrator.wait_for_hosts()
        before, pulse = (first, None) if last is None else (last.plan, last.attempt.latest_job().last_pulse())
        deaths, self._launch.has_devices = attempt.deaths_by_host(), attempt.has_devices
        if last is not None:
            self._aftermath.leave_out_broken(self._attempts, last)
        plan = self._launch.plan(before, attempt.first_ranks, pulse, deaths, needs_all=attempt.has_state)
        if first.slots.keys() - plan.slots.keys() and len(plan.slots) < len(first.slots):
            self._say(f"{len(plan.slots)} of {len(first.slots)} hosts answer: {', '.join(plan.slots) or 'none'}")
        if not plan.ranks:
            raise TaskgraphError(f"none of the hosts answers: {', '.join(first.slots)}")
        if last is not None:
            self._aftermath.require_room(plan, last)
        if not self._launch.fits_devices(plan):
            raise LacksHosts(f"the remaining hosts have too few devices for {plan.ranks} ranks")
        if news := changes(before, plan):
            self._say(news)
        return plan

    def _wait(self, running: Running, replacement: Replacement) -> EndedAttempt:
        """Wait until the attempt ends. End its launcher if the user wants this, or if it hangs."""
        attempt, launcher = running.attempt, running.launcher
        start_s = None if self._launch_s is None else 2 * self._launch_s
        hang = HangWatch(running, self._hang_timeout_s or math.inf, start_s, self._say)
        searched_at, hung_at, began = 0.0, math.inf, time.monotonic()
        probe_at = began + _PROBE_S if shows_job(self._launch.program) else math.inf
        while True:
            running.wait(_PAUSE_S if replacement.is_requested else _HURRY_S if replacement.plan else _LOOK_S)
            self._keep_notes(attempt)
            if launcher.returncode is not None:
                return running.outcome(launcher.returncode, self._wish.end)
            self._act_on_signals(attempt)
            now = time.monotonic()
            if self._ended_at is not None and now - self._ended_at > _TERM_S:
                self._say("the launcher did not exit after SIGHUP: killing it")
                return running.outcome(running.end(), self._wish.end)
            self._follow(running, replacement, hang)
            if attempt.latest_job().is_given_up and not running.ranks_here():
                return running.outcome(1, self._wish.end)  # its launcher may wait for a lost host: it is ended later
            if now - searched_at >= _SEARCH_S:
                searched_at, why = now, running.why_hung()
                if attempt.has_begun and not attempt.latest_job().is_starting:
                    # MPI never learns of a silent host, so the start of the program's next job would wait for it.
                    began, probe_at = now, now + _PROBE_S
                elif self._has_lost_host(running, probes=now >= probe_at):
                    why = "a host was lost while the job was starting"
                elif now >= probe_at:  # a driver may load its data for long, and each probe asks Slurm
                    probe_at = now + min(now - began, 10 * _PROBE_S)
                hung_at = math.inf if why is None else min(hung_at, now)
                if now - hung_at > _HUNG_S:
                    self._say(f"{why}, but the launcher has not exited: terminating it")
                    killed_rank = running.has_killed_rank()  # not those that are killed now
                    return replace(running.outcome(running.end(), self._wish.end), hung=True, killed_rank=killed_rank)

    def _keep_notes(self, attempt: Attempt) -> None:
        """Remember what the ranks have written to the supervisor's directory, and put it back if that is removed."""
        if attempt.supervisor() is None:
            attempt.restore(self._notes)
        else:
            self._notes = attempt.notes(self._notes)

    def _follow(self, running: Running, replacement: Replacement, hang: HangWatch) -> None:
        """Act on the pulse of the job."""
        job = running.attempt.latest_job()
        pulse = job.last_pulse()
        pulse = pulse if pulse is not None and pulse.attempt == job.number else None
        if self._signals and not self._stop_request.is_refused:
            if not replacement.is_requested:
                replacement.cancel()
            return
        hang.look(pulse)
        if pulse is not None and pulse.began_at is not None:
            self._launch_s = max(self._launch_s or 0.0, pulse.began_at - running.started_at)
            self._end_retired()
            if self._replaces and job.number < self._limit and not hang.why and not job.has_ended:
                replacement.look(pulse)

    # ---- the end ----

    def _give_up(self, outcome: GiveUp, *, is_of_hardware: bool) -> int:
        """Save what the hosts hold, and return the status of the run."""
        self._say(outcome.why)
        # A batch job that is ending can start no step for the errand, so its sweepers save the snapshots.
        is_left = self._wish.at_once or (self._wish.end and len(self._hosts_of_sweepers) > 1)
        saved = None if self._running is None or is_left else self._aftermath.save(self._running)
        if self._wish.end and self._stop_request.is_refused:
            self._say("the work is not saved, because the job has no checkpoints: pass --checkpoint")
        elif is_left and self._attempts[-1].boundary is not None:
            self._say(f"the last snapshots are {'left to the sweepers' if self._hosts_of_sweepers else 'not saved'}")
        if is_of_hardware and not self._wish.end:
            return self._aftermath.status_after_fault(self._attempts, saved)
        return outcome.status

    def _end_retired(self) -> None:
        while self._retired:
            self._retired.pop().end(1.0)

    def _wait_for_keepers(self, attempt: Attempt) -> None:
        """Wait until the keepers of this machine have cleaned up, or have been killed with the step of Slurm."""

        def has_keepers() -> bool:
            found = inheritance.directories(shared_memory(), attempt.supervisor_id)
            return any(find_keepers(directory) for directory, _ in found)

        deadline = time.monotonic() + LEAVE_S
        while has_keepers() and time.monotonic() < deadline:
            time.sleep(0.02)

    def _end_what_is_left(self, attempt: Attempt) -> None:
        if self._replacement is not None:
            self._replacement.cancel()
        if self._running is not None:
            self._running.end()
        self._end_retired()
        for directory, _ in inheritance.directories(shared_memory(), attempt.supervisor_id):
            with suppress(TaskgraphError, OSError):
                inheritance.end_all(directory)
                inheritance.remove(directory)
        with suppress(OSError):  # ranks that were ended while they started, as those of a replacement, had no keeper
            take_failures(attempt.supervisor_id)
            wait_for_orphans(shared_memory(), LEAVE_S)
            remove_stale_runs(shared_memory())

    # ---- signals ----

    def _install_handlers(self, undo: ExitStack) -> None:
        for number in {*STOPPING, *ENDING} - (set() if self._orchestrator is None else {signal.SIGTERM}):
            if number == signal.SIGHUP and ignores_hangups():
                continue
            before = signal.signal(number, self._on_signal)
            undo.callback(signal.signal, number, before)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """Record the signal. If the job must not write a checkpoint first, end the launcher at once."""
        self._signals.append(number)
        if number in ENDING and self._wish.at_once:
            self._end_launcher()

    @property
    def _wish(self) -> Wish:
        return Wish.of(tuple(self._signals))

    def _act_on_signals(self, attempt: Attempt) -> None:
        """Act on the signals: let the job stop early if it can, otherwise end the launcher, once."""
        wish, was_refused = self._wish, self._stop_request.is_refused
        stopping = bool(wish.stop) and self._stop_request.pass_on(attempt, wish.stop)
        if self._stop_request.is_refused and not was_refused and not wish.end:
            self._say(
                "--stop-after and SIGUSR1 cannot stop a job without checkpoints, so it continues: pass --checkpoint"
            )
        if wish.stop and not (wish.end or self._has_said_early or attempt.latest_job().outcome(0).reached):
            self._has_said_early = True
            self._say(
                "the program has not reached a tg.steps loop or a job yet, so it keeps running until it can be saved"
            )
        if wish.ends(stopping=stopping) and self._ended_at is None:
            self._end_launcher()

    def _end_launcher(self) -> None:
        if self._running is not None and self._running.launcher.poll() is None:
            self._ended_at = self._ended_at or time.monotonic()
            self._running.launcher.send_signal(signal.SIGHUP)
