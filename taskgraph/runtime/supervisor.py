"""The supervisor of a job: starts its launcher, and starts it again if it ends before the job is over.

`taskgraph.protocol.relaunch` decides what to do when a launcher has ended. The job itself reports its state through
`taskgraph.runtime.host.supervised`. Nothing of the job outlives the supervisor: if it dies, the kernel kills the
launcher, and the keepers clean up. Otherwise the supervisor removes at its end what is left.

Batch systems send SIGTERM to all processes of a job at once, as terminals do SIGINT, and a launcher would kill the
ranks before they have written a checkpoint. So the launcher runs with both blocked, and is ended by SIGHUP.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from types import FrameType
from typing import NamedTuple

from taskgraph.backends.launcher import has_lost_rank
from taskgraph.backends.mpi_files import LeftFile
from taskgraph.backends.processes import alive, blocked, has_outlived_children, tied
from taskgraph.backends.rank_status import RankStatusTable
from taskgraph.errors import TaskgraphError
from taskgraph.ids import TaskId
from taskgraph.protocol.ending import STOPPED_EARLY
from taskgraph.protocol.relaunch import ENDING, STOPPING, Done, EndedAttempt, GiveUp, Outcome, Wish, after
from taskgraph.runtime.host.roster import read_roster
from taskgraph.runtime.host.stale_runs import remove_left_by_launcher, remove_stale_runs
from taskgraph.runtime.host.start_cleanup import killed_ranks, wait_for_orphans
from taskgraph.runtime.host.supervised import SupervisedAttempt
from taskgraph.runtime.host.user_directory import shared_memory
from taskgraph.runtime.start import inheritance
from taskgraph.runtime.stop_request import StopRequest

_LOOK_S = 0.5
_HUNG_S = 5.0
"""How long a launcher may run without any rank on this machine, or without one that the others wait for, in seconds.
Open MPI's may wait forever for a lost host, and may hang if a rank ends while others start."""
_LEAVE_S = 5.0
_TERM_S = 20.0
"""How long a launcher may take to end after it was told to, in seconds: it waits for its ranks, on other hosts too."""


@dataclass(frozen=True, slots=True)
class Command:
    """How to start an attempt.

    Attributes
    ----------
    line
        The program and its arguments.
    keeps_children
        True if this process has a child for as long as any rank runs.
    ranks
        The number of ranks.
    """

    line: Sequence[str]
    keeps_children: bool
    ranks: int


class _LauncherEnd(NamedTuple):
    """The exit status of a launcher; `hung` and `killed_rank` are those of `EndedAttempt`."""

    status: int
    hung: bool = False
    killed_rank: bool = False


class Supervisor:
    """Runs one job, in as many attempts as it takes.

    Parameters
    ----------
    command
        Returns the command that starts an attempt.
    environ
        The environment of the launcher.
    limit
        The maximum number of relaunches.
    say
        Shows a message to the user.
    """

    def __init__(
        self,
        command: Callable[[SupervisedAttempt], Command],
        environ: Mapping[str, str],
        limit: int,
        say: Callable[[str], None],
    ) -> None:
        self._command = command
        self._environ = dict(environ)
        self._limit = limit
        self._say = say
        self._child: subprocess.Popen[bytes] | None = None
        self._signals: list[int] = []
        self._ended_at: float | None = None
        self._stop_request = StopRequest()
        self._attempts: list[EndedAttempt] = []
        self._files: set[LeftFile] = set()

    def run(self) -> int:
        """Run the job to its end, and return its status."""
        attempt = SupervisedAttempt.begin()
        with ExitStack() as undo:
            undo.callback(attempt.close)
            undo.callback(self._end_what_is_left, attempt)
            self._install_handlers(undo)
            while True:
                outcome = self._try(attempt)
                if isinstance(outcome, Done):
                    self._wait_for_keepers(attempt)
                    is_unsaid = not self._attempts[-1].status or self._ended_at is not None
                    if outcome.status and is_unsaid:  # the launcher may have lost the output
                        how = "stopped" if outcome.status == STOPPED_EARLY else "failed"
                        self._say(f"the job has {how}: {outcome.why}")
                    return outcome.status
                if isinstance(outcome, GiveUp):
                    self._say(outcome.why)
                    return outcome.status
                attempt = attempt.next()
                self._say(f"{outcome.why}: launching it again (relaunch {attempt.number})")

    # ---- one attempt ----

    def _try(self, attempt: SupervisedAttempt) -> Outcome:
        self._stop_request.begin()
        if not self._wish.end:  # a signal may have come between two attempts
            command = self._command(attempt)
            if attempt.number == 0:
                attempt.note_ranks(command.ranks)
            environ = {**self._environ, "TASKGRAPH_SUPERVISED": attempt.encode()}
            with blocked(signal.SIGTERM), blocked(signal.SIGINT):
                self._child = subprocess.Popen(tied(command.line), env=environ)
            end = self._wait(attempt, self._child, command)
            self._child = None
            job = attempt.latest_job()
            ended = job.outcome(end.status, self._wish.end)
            self._attempts.append(
                replace(ended, met=_has_met(job), working=_working(job), hung=end.hung, killed_rank=end.killed_rank)
            )
        else:
            self._attempts.append(EndedAttempt(status=1, reached=False, interrupted=self._wish.end))
        return after(self._attempts, self._limit)

    def _wait(self, attempt: SupervisedAttempt, child: subprocess.Popen[bytes], command: Command) -> _LauncherEnd:
        """Wait until the launcher ends. End it if the user wants this, or if it hangs."""
        hung_at = None
        while True:
            with suppress(subprocess.TimeoutExpired):
                return _LauncherEnd(child.wait(_LOOK_S))
            self._act_on_signals(attempt)
            if self._ended_at is not None and time.monotonic() - self._ended_at > _TERM_S:
                self._say("the launcher does not end after SIGHUP: killing it")
                return _LauncherEnd(self._end_for_good(child))
            why = self._why_hung(attempt, child, command)
            if why is None:
                hung_at = None
            elif hung_at is None:
                hung_at = time.monotonic()
            elif time.monotonic() - hung_at > _HUNG_S:
                self._say(f"{why}, but the launcher does not end: ending it")
                killed_rank = bool(killed_ranks(shared_memory(), child.pid))  # not those that are killed now
                return _LauncherEnd(self._end_for_good(child), hung=True, killed_rank=killed_rank)

    def _end_for_good(self, child: subprocess.Popen[bytes]) -> int:
        status = _end(child)
        remove_left_by_launcher(self._files)
        return status

    def _why_hung(self, attempt: SupervisedAttempt, child: subprocess.Popen[bytes], command: Command) -> str | None:
        """Return why the launcher may never end by itself. None: it has ranks that can run."""
        job = attempt.latest_job()
        if self._is_deserted(job, child, command):
            return "no rank is left on this machine"
        if job.is_starting and not _has_met(job) and has_lost_rank(child.pid):
            return "a rank has ended before it reached the start of the job"
        return None

    def _is_deserted(self, attempt: SupervisedAttempt, child: subprocess.Popen[bytes], command: Command) -> bool:
        """Return True if ranks have run on this machine and none is left here."""
        ranks = 0
        for directory, spec in inheritance.directories(shared_memory(), attempt.supervisor_id):
            if spec.attempt == attempt:
                with suppress(OSError):
                    roster = read_roster(directory)
                    ranks += sum(alive(entry.process) for entry in roster)
                    self._files.update(file for entry in roster for file in entry.files)
        if ranks or attempt.has_running_programs():
            return False
        return attempt.has_begun or (command.keeps_children and has_outlived_children(child.pid))

    # ---- the end ----

    def _wait_for_keepers(self, attempt: SupervisedAttempt) -> None:
        """Wait until the keepers of this machine have cleaned up."""
        deadline = time.monotonic() + _LEAVE_S
        while any(inheritance.directories(shared_memory(), attempt.supervisor_id)) and time.monotonic() < deadline:
            time.sleep(0.02)

    def _end_what_is_left(self, attempt: SupervisedAttempt) -> None:
        if self._child is not None:
            _end(self._child)
        remove_left_by_launcher(self._files)
        for directory, _ in inheritance.directories(shared_memory(), attempt.supervisor_id):
            with suppress(TaskgraphError, OSError):
                inheritance.end_all(directory)
                inheritance.remove(directory)
        if not any(last.met for last in self._attempts[-1:]):  # its ranks had no keeper that cleans up
            with suppress(OSError):
                wait_for_orphans(shared_memory(), _LEAVE_S)
                remove_stale_runs(shared_memory())

    # ---- signals ----

    def _install_handlers(self, undo: ExitStack) -> None:
        for number in {*STOPPING, *ENDING}:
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

    def _act_on_signals(self, attempt: SupervisedAttempt) -> None:
        """Act on the signals: let the job stop early if it can, otherwise end the launcher, once."""
        wish, was_refused = self._wish, self._stop_request.is_refused
        stopping = bool(wish.stop) and self._stop_request.pass_on(attempt, wish.stop)
        if self._stop_request.is_refused and not was_refused and not wish.end:
            self._say("SIGUSR1 cannot stop a job without checkpoints, so it goes on: set TASKGRAPH_CHECKPOINT")
        if wish.ends(stopping=stopping) and self._ended_at is None:
            self._end_launcher()

    def _end_launcher(self) -> None:
        child = self._child
        if child is not None and child.poll() is None:
            self._ended_at = self._ended_at or time.monotonic()
            child.send_signal(signal.SIGHUP)


def _has_met(attempt: SupervisedAttempt) -> bool:
    """Return True if the ranks have found each other. Only then do directories of hosts exist."""
    return any(spec.attempt == attempt for _, spec in inheritance.directories(shared_memory(), attempt.supervisor_id))


def _working(attempt: SupervisedAttempt) -> frozenset[TaskId]:
    """Return the tasks whose code the ranks of this machine ran when they ended."""
    found: set[TaskId] = set()
    for directory, spec in inheritance.directories(shared_memory(), attempt.supervisor_id):
        if spec.attempt == attempt:
            with suppress(OSError, ValueError), closing(RankStatusTable.open(directory.rank_status)) as status:
                found.update(work[0] for work in map(status.working, range(len(status))) if work is not None)
    return frozenset(found)


def _end(child: subprocess.Popen[bytes]) -> int:
    """End a launcher. SIGHUP comes first, because it lets the launcher end its ranks on other hosts."""
    child.send_signal(signal.SIGHUP)
    with suppress(subprocess.TimeoutExpired):
        return child.wait(_LEAVE_S)
    child.kill()
    return child.wait()
