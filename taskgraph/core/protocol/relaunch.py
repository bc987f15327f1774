"""What a supervisor does when a launcher has ended: accept the result, launch the job again, or give up.

1. The job is over only if the framework recorded its end. The exit status of the launcher does not count: launchers
   exit with 0 after kills, and with another status after a successful job.
   After that, the program is over when its ranks have ended by themselves. Its status is the first that is not 0: that
   of the job, of a rank, or of a launcher that has lost no rank. If a rank was killed that still had something to do,
   such as to print the result, the program runs again.
2. A job that a person has ended is not launched again.
3. A driver that ended by itself before it started its job would do so again. It is not launched again, unless another
   attempt has come further: then the launcher itself may have failed.
   The same holds if only one rank ended. Open MPI's launcher then ends the others. If one of these is connecting to
   it, the launcher may crash, or hang after all of them have ended. With ``--with-ft ulfm`` it does not end them, and
   they wait forever. All of this counts as such an end, unless the rank was killed.
4. A relaunch that resumes no later than an earlier attempt shows that there was no progress. After three of these in a
   row the supervisor gives up.
5. An attempt from which an orchestrator has taken a host says nothing about the program. It counts for neither 3 nor 4.
6. Neither does the failure of a device, so 3 does not apply to it. `broken_hosts` says where the next attempt runs.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple, TypeAlias

from taskgraph.core.protocol.attempts import ATTEMPTS
from taskgraph.core.protocol.ending import Ending
from taskgraph.ids import Epoch, Host, TaskId

FRUITLESS = 3
"""The job ends after this many relaunches in a row without progress."""


STOPPING = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Signals that make a job stop early if it can: it writes a checkpoint and ends."""
ENDING = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Signals after which the job must end."""
_CRASHES = (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
"""Signals that end a program because of an error of its own."""


@dataclass(frozen=True, slots=True)
class Wish:
    """What the received signals ask of a job.

    Attributes
    ----------
    stop
        The first signal that asked the job to stop early; 0: none.
    end
        The last signal that asked for the end, so nothing is launched again; 0: none.
    at_once
        Whether to end without a checkpoint.
    """

    stop: int = 0
    end: int = 0
    at_once: bool = False

    @classmethod
    def of(cls, signals: Sequence[int]) -> Wish:
        """Interpret all received signals, in their order."""
        first_stop = next((at for at, number in enumerate(signals) if number in STOPPING), None)
        ending = [at for at, number in enumerate(signals) if number in ENDING]
        return cls(
            stop=0 if first_stop is None else signals[first_stop],
            end=signals[ending[-1]] if ending else 0,
            at_once=any(at != first_stop for at in ending),
        )

    def ends(self, *, stopping: bool) -> bool:
        """Return True if the launcher should be ended now.

        `stopping` is True if the job is stopping early. It is False if the job cannot, or cannot be asked yet.
        """
        return bool(self.end) and (self.at_once or not stopping)


class HostFailure(NamedTuple):
    """An exception that may be the fault of its host: that of a device, or any before the loop of a relaunch.

    With `is_of_program` it is not: the code before the loop cannot run twice, and `why` says what to change.
    With `is_of_launcher` the launcher's variables are suspected.
    """

    host: Host
    why: str
    is_of_device: bool
    time: float = 0.0
    is_of_program: bool = False
    is_of_launcher: bool = False

    def __str__(self) -> str:
        return f"{'a device' if self.is_of_device else 'a rank'} on {self.host} failed with {self.why}"


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedAttempt:
    """The known facts about an attempt that has ended.

    Attributes
    ----------
    status
        The exit status of the launcher; negative: the signal that killed it.
    reached
        Whether any rank reached the start of its job.
    met
        Whether all ranks did, and connected to each other.
    boundary
        The boundary that the job started or resumed from. None: it did not get that far.
    position
        Where in its loops a program with `taskgraph.steps` has resumed, or empty. A loop that resumes at its end takes
        a boundary there again, so two boundaries may have the same position.
    working
        The tasks whose code ranks of this machine ran when they ended.
    job
        The number of the last job that the program has started. The other attributes are about this job.
    ending
        How the job ended. None: no end was recorded.
    loss
        Which death has made the keepers end all ranks, or empty.
    survived
        Whether the job has survived the loss of a rank.
    program_status
        The exit status of the program after the job; 0: not known, or success.
    cut_off
        Whether a rank that had the result of the job did not end its program by itself.
    lacks_result
        Whether the job has a result, and no rank has come to the end with it.
    interrupted
        The signal by which a person or a batch system asked for the end, even if the job was allowed to stop early; 0:
        none.
    hung
        Whether the launcher did not end by itself although all of its ranks had, or one that the others waited for. The
        supervisor has ended it.
    killed_rank
        Whether it hung because a rank was killed while it started.
    vanished
        The ranks of this machine that were killed before any job, under a launcher that does not tell.
    is_out_of_memory
        Whether the kernel has killed a process of this machine for lack of memory during the attempt.
    lost_host
        Whether an orchestrator has taken away one of its hosts, or one was lost before the job began.
    failure
        The exception that has ended it, if a host may be to blame.
    """

    status: int
    reached: bool
    met: bool = False
    boundary: Epoch | None = None
    position: str = ""
    working: frozenset[TaskId] = frozenset()
    job: int = 0
    ending: Ending | None = None
    loss: str = ""
    survived: bool = False
    program_status: int = 0
    cut_off: bool = False
    lacks_result: bool = False
    interrupted: int = 0
    hung: bool = False
    killed_rank: bool = False
    vanished: tuple[int, ...] = ()
    is_out_of_memory: bool = False
    lost_host: bool = False
    failure: HostFailure | None = None

    @property
    def has_lost_device(self) -> bool:
        """Whether the failure of a device has ended the attempt."""
        return self.failure is not None and self.failure.is_of_device


@dataclass(frozen=True, slots=True)
class Done:
    """The job is over, with this status."""

    status: int
    why: str = ""


@dataclass(frozen=True, slots=True)
class Relaunch:
    """Start the launcher again."""

    why: str


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Exit with this status, which is not 0, and print the reason."""

    status: int
    why: str


Outcome: TypeAlias = Done | Relaunch | GiveUp


def from_hydra(attempt: EndedAttempt, *, has_exited_early: bool) -> EndedAttempt:
    """Return an attempt of MPICH's launcher with the status that other launchers give for a killed rank.

    Hydra returns the number of the signal, where others add 128 as a shell does. So 9 may also be the status of the
    program itself. It counts as a kill if a rank was cut off before or after the job, and none has noted its own exit.
    Intel's Hydra returns 255 instead, as it does if it cannot start any rank.

    Parameters
    ----------
    has_exited_early
        Whether a rank has exited by itself before any job.
    """
    if attempt.status not in (signal.SIGKILL, 255):
        return attempt
    has_started = attempt.status == signal.SIGKILL or bool(attempt.vanished)
    killed_before_job = has_started and not attempt.reached and not has_exited_early
    killed_after_job = attempt.reached and attempt.cut_off and not attempt.program_status
    return replace(attempt, status=128 + signal.SIGKILL) if killed_before_job or killed_after_job else attempt


def after(attempts: Sequence[EndedAttempt], limit: int) -> Outcome:
    """Return what the supervisor does next.

    Parameters
    ----------
    attempts
        All attempts so far. The last one has just ended.
    limit
        The maximal number of relaunches.
    """
    last = attempts[-1]
    if last.ending is not None and last.ending.status:
        return Done(last.ending.status, last.ending.describe())
    if last.ending is not None and not _was_killed_after_job(last):
        status = _status_of_program(last)
        if last.program_status or not (status and last.interrupted):  # else the launcher has only obeyed the signal
            return Done(status)
    if last.interrupted:
        return GiveUp(128 + last.interrupted, f"ended by signal {last.interrupted}")
    if last.failure is not None and last.failure.is_of_program:
        return GiveUp(_failure(last), last.failure.why)
    if last.lost_host and len(attempts) <= min(limit, ATTEMPTS - 1):
        return Relaunch("a host is gone")
    ended_early = not (last.reached or last.hung or last.failure or _is_signal_status(last.status))
    if ended_early and not (last.status or last.vanished) and _is_unfinished(attempts):
        return GiveUp(1, _EXITED_BEFORE_JOB)
    if ended_early and not (last.status and any(map(_has_met, attempts))):
        return _ended_by_itself(last)
    if _ranks_ended(last) and not last.failure and not any(map(_has_met, attempts)):
        return GiveUp(_failure(last), f"the launcher {_ended(last)} before all ranks had reached the start of the job")
    what = "the job" if last.ending is None else "the program"
    who = f"the launcher {_ended(last)}" if last.ending is None or last.status < 0 else "a rank was killed"
    reason = str(last.failure or last.loss) or f"{who} before {what} had finished"
    reason += "" if "lack of memory" in reason else _for_memory(last)
    fruitless = _fruitless(attempts)
    if fruitless >= FRUITLESS:
        why = f"{reason}; {fruitless} relaunches in a row made no progress{_suspects(attempts[-FRUITLESS:])}"
        return GiveUp(_failure(last), why)
    if len(attempts) > min(limit, ATTEMPTS - 1):
        return GiveUp(_failure(last), f"{reason}; the job has reached the limit of {len(attempts) - 1} relaunches")
    return Relaunch(reason)


_EXITED_BEFORE_JOB = (
    "the relaunched program exited before it reached its job, which is not finished. If its setup code reads files "
    "that steps change, call tg.resuming() first"
)


def _is_unfinished(attempts: Sequence[EndedAttempt]) -> bool:
    """Return True if the last job that has begun has not ended."""
    begun = [attempt for attempt in attempts if attempt.boundary is not None]
    return bool(begun) and begun[-1].ending is None


def _for_memory(last: EndedAttempt) -> str:
    return ", probably because the kernel killed a process for lack of memory" * last.is_out_of_memory


def _is_signal_status(status: int) -> bool:
    """Return True if the launcher was killed, or its status says (as in a shell) that a rank was."""
    return status < 0 or 128 < status <= 128 + 64


def _was_killed_after_job(last: EndedAttempt) -> bool:
    """Return True if a program was killed that had the result. A launcher that survives deaths then returns 0."""
    was_killed = last.cut_off and (last.status <= 0 or last.status == 128 + signal.SIGKILL)
    return (was_killed or last.lacks_result) and not last.program_status


def _status_of_program(last: EndedAttempt) -> int:
    """Return the exit status of a program whose last job has succeeded."""
    if last.program_status or last.hung:
        return last.program_status
    if last.cut_off and last.status:
        return last.status
    return 0 if last.survived or _is_signal_status(last.status) else last.status


def _ranks_ended(last: EndedAttempt) -> bool:
    """Return True if the launcher ended because ranks had ended by themselves. It may have crashed while it did so."""
    if last.killed_rank:
        return False
    has_crashed = _is_signal_status(last.status) and (abs(last.status) & 127) in _CRASHES
    return last.hung or has_crashed or (last.status > 0 and not _is_signal_status(last.status))


def _ended_by_itself(last: EndedAttempt) -> Outcome:
    """Judge a program that never started a job. It may not use taskgraph at all, and have succeeded."""
    if last.status == 0 and last.vanished:
        why = "the program has no loop over tg.steps and no job, so nothing was saved"
        return GiveUp(128 + signal.SIGKILL, f"rank {last.vanished[0]} was killed{_for_memory(last)}; {why}")
    if last.status == 0:
        return Done(0)
    return GiveUp(last.status, f"the program ended with status {last.status} before it started a job")


def _has_met(attempt: EndedAttempt) -> bool:
    return attempt.met or attempt.boundary is not None


def _fruitless(attempts: Sequence[EndedAttempt]) -> int:
    """Return the number of relaunches at the end of the list that resumed no later than an earlier attempt."""
    count, furthest = 0, _at(attempts[0])
    for before, attempt in pairwise(attempts):
        is_stuck = _at(attempt) <= furthest or attempt.position == before.position != ""
        count = count + (not attempt.lost_host) if is_stuck else 0
        furthest = max(furthest, _at(attempt))
    return count


def _suspects(attempts: Sequence[EndedAttempt]) -> str:
    """Return which tasks were running at the end of each attempt, for a message."""
    tasks = frozenset.intersection(*(attempt.working for attempt in attempts))
    return "".join(f". Task {task} was running each time, so it is probably the cause" for task in sorted(tasks)[:1])


def _at(attempt: EndedAttempt) -> tuple[int, Epoch]:
    return attempt.job, -1 if attempt.boundary is None else attempt.boundary


def _ended(attempt: EndedAttempt) -> str:
    if attempt.killed_rank:
        return "hung after a rank had been killed"
    if attempt.hung:
        return "hung"
    return f"was killed by signal {-attempt.status}" if attempt.status < 0 else f"ended with status {attempt.status}"


def _failure(attempt: EndedAttempt) -> int:
    return attempt.status if attempt.status > 0 else 1
