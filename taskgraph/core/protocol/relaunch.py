"""Decide what the supervisor does when a launcher has exited: accept the result, relaunch the job, or give up.

The *job* is the computation that taskgraph runs. The *program* is the whole driver script, including the code before
and after the job.

1. The job is over only if taskgraph has recorded its end. The launcher's exit status is not reliable: launchers may
   exit with 0 after a rank was killed, and with another status after a successful job.
2. After the job, the program is over once its ranks have exited by themselves. Its status is the first nonzero one
   among the statuses of the job, of a rank, and of a launcher that has lost no rank. If a rank was killed while it
   still had work to do, such as printing the result, the program is relaunched.
3. A job that a person has interrupted is not relaunched.
4. A driver that exited by itself before starting its job would do so again, so it is not relaunched. The exception is
   if another attempt got further, because then the launcher itself may have failed.
5. Rule 4 also applies if only one rank exited, unless that rank was killed. This case has several symptoms. Open MPI's
   launcher normally terminates the other ranks. If one of them is just connecting to the launcher, the launcher may
   crash, or hang after all ranks have exited. With ``--with-ft ulfm``, it does not terminate the other ranks, and they
   wait forever.
6. A relaunch that resumes no later than an earlier attempt did shows that the job has made no progress. After three
   such relaunches in a row, the supervisor gives up.
7. An attempt that lost a host to an orchestrator, such as Kubernetes, says nothing about the program. Rules 4 to 6 do
   not apply to it.
8. The failure of a device, such as a GPU, is not the program's fault either, so rules 4 and 5 do not apply to it.
   `taskgraph.launch.broken_hosts` decides which hosts the next attempt avoids.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import TypeAlias

from taskgraph.core.protocol.attempts import ATTEMPTS
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, TaskId

FRUITLESS = 3
"""The job ends after this many relaunches in a row without progress."""


STOPPING = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Signals that make a job stop early if it can: it writes a checkpoint and ends."""
ENDING = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Signals after which the job must end."""
_CRASHES = (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
"""Signals that indicate that a process has crashed, as opposed to being killed from outside."""


@dataclass(frozen=True, slots=True)
class Wish:
    """What the signals received so far ask the job to do.

    Attributes
    ----------
    stop
        The first signal that asked the job to stop early with a checkpoint, or 0 if there was none.
    end
        The last signal that asked the job to terminate, which rules out a relaunch, or 0 if there was none.
    at_once
        Whether to terminate without a checkpoint, because a terminating signal has followed an earlier request to stop.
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
        """Return True if the launcher should be terminated now.

        `stopping` is True if the job is already stopping early with a checkpoint. It is False if the job is unable to
        do that, or cannot receive the request yet.
        """
        return bool(self.end) and (self.at_once or not stopping)


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedAttempt:
    """The known facts about an attempt that has ended.

    Attributes
    ----------
    status
        The exit status of the launcher, or the negated number of the signal that killed it.
    reached
        Whether any rank reached the start of its job.
    met
        Whether all ranks reached the start of the job, and connected to each other.
    boundary
        The boundary that the job started or resumed from, or None if it did not get that far.
    position
        The position in its loops at which a program with `taskgraph.steps` resumed, or an empty string. A loop that
        resumes at its end takes another snapshot there, so a higher `boundary` with the same position is no progress.
    working
        The tasks whose code was running on this machine's ranks when they exited.
    job
        The number of the last job that the program has started. The other attributes are about this job.
    ending
        How the job ended, or None if no end was recorded.
    loss
        A description of the death that made the keepers terminate all ranks, or an empty string.
    survived
        Whether the job has survived the loss of a rank.
    program_status
        The status with which the program exited after the job. It is 0 for success, and also if it is not known.
    cut_off
        Whether a rank that held the job's result was killed before it finished the program.
    lacks_result
        Whether the job produced a result, but no rank survived to return it to the program.
    ended_elsewhere
        Whether no rank of this machine lived to see the end of the job, so that its result is on another host.
    interrupted
        The signal with which a person or a batch system asked the job to terminate, or 0 if there was none. It is set
        even if the job was given time to stop with a checkpoint.
    hung
        Whether the supervisor had to terminate the launcher, which kept running after all of its ranks had exited, or
        after a rank that the others were waiting for had exited.
    killed_rank
        Whether the launcher hung because a rank was killed during startup.
    vanished
        The ranks on this machine that were killed before any job began. Some launchers do not report such a death.
    is_out_of_memory
        Whether the kernel has killed a process of this machine for lack of memory during the attempt.
    lost_host
        Whether an orchestrator took away one of the attempt's hosts, or a host was lost before the job began.
    failure
        The exception that ended the attempt, if a host may be to blame for it.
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
    ended_elsewhere: bool = False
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
    """Translate the exit status of Hydra, MPICH's launcher, into the one that other launchers give for a killed rank.

    Hydra returns the bare signal number, whereas other launchers add 128, as a shell does. A status of 9 is therefore
    ambiguous: it may mean SIGKILL, or be the program's own exit status. It is taken for SIGKILL if the attempt ended
    abruptly before or after the job, and no rank recorded an exit of its own.

    Intel's Hydra returns 255 for a killed rank, but also if it cannot start any rank. Before the job, 255 therefore
    counts as a kill only if some rank is known to have `vanished`.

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
        # After an interrupt, a nonzero status that is not the program's only shows that the launcher obeyed the signal.
        if last.program_status or not (status and last.interrupted):
            return Done(status)
    if last.interrupted:
        return GiveUp(128 + last.interrupted, f"ended by signal {last.interrupted}")
    if last.failure is not None and last.failure.is_of_program:
        return GiveUp(_failure_status(last), last.failure.why)
    if last.lost_host and len(attempts) <= min(limit, ATTEMPTS - 1):
        return Relaunch("a host is gone")
    ended_early = not (last.reached or last.hung or last.failure or _is_signal_status(last.status))
    if ended_early and not (last.status or last.vanished) and _is_unfinished(attempts):
        return GiveUp(1, _EXITED_BEFORE_JOB)
    if ended_early and not (last.status and any(map(_has_met, attempts))):
        return _ended_by_itself(last)
    if _ranks_ended(last) and not last.failure and not any(map(_has_met, attempts)):
        return GiveUp(
            _failure_status(last),
            f"the launcher {_describe_exit(last)} before all ranks had reached the start of the job",
        )
    what = "the job" if last.ending is None else "the program"
    who = f"the launcher {_describe_exit(last)}" if last.ending is None or last.status < 0 else "a rank was killed"
    reason = str(last.failure or last.loss) or f"{who} before {what} had finished"
    reason += "" if "lack of memory" in reason else _out_of_memory_note(last)
    fruitless = _fruitless(attempts)
    if fruitless >= FRUITLESS:
        why = f"{reason}; {fruitless} relaunches in a row made no progress{_suspect_task_note(attempts[-FRUITLESS:])}"
        return GiveUp(_failure_status(last), why)
    if len(attempts) > min(limit, ATTEMPTS - 1):
        return GiveUp(
            _failure_status(last), f"{reason}; the job has reached the limit of {len(attempts) - 1} relaunches"
        )
    return Relaunch(reason)


_EXITED_BEFORE_JOB = (
    "the relaunched program exited before it reached its job, which is not finished. If its setup code reads files "
    "that steps change, call tg.resuming() first"
)


def _is_unfinished(attempts: Sequence[EndedAttempt]) -> bool:
    """Return True if the last job that has begun has not ended."""
    begun = [attempt for attempt in attempts if attempt.boundary is not None]
    return bool(begun) and begun[-1].ending is None


def _out_of_memory_note(last: EndedAttempt) -> str:
    """Return a clause for a message if the kernel has killed a process for lack of memory, or else an empty string."""
    return ", probably because the kernel killed a process for lack of memory" if last.is_out_of_memory else ""


def _is_signal_status(status: int) -> bool:
    """Return True if the launcher was killed by a signal, or reports a killed rank as 128 plus the signal number."""
    return status < 0 or 128 < status <= 128 + 64


def _was_killed_after_job(last: EndedAttempt) -> bool:
    """Return True if the job finished, but the rank with its result was killed before it finished the program.

    A launcher that survives deaths returns 0 in this case. The supervisor itself may have killed that rank, when it
    terminated a launcher that had no rank left on this machine.
    """
    was_killed = last.cut_off and (last.status <= 0 or last.status == 128 + signal.SIGKILL)
    return (was_killed or last.lacks_result or (last.hung and last.ended_elsewhere)) and not last.program_status


def _status_of_program(last: EndedAttempt) -> int:
    """Return the exit status of a program whose last job has succeeded."""
    if last.program_status or last.hung:
        return last.program_status
    if last.cut_off and last.status:
        return last.status
    return 0 if last.survived or _is_signal_status(last.status) else last.status


def _ranks_ended(last: EndedAttempt) -> bool:
    """Return True if ranks exited by themselves, even if the launcher then crashed or hung (rule 5)."""
    if last.killed_rank:
        return False
    has_crashed = _is_signal_status(last.status) and (abs(last.status) & 127) in _CRASHES
    return last.hung or has_crashed or (last.status > 0 and not _is_signal_status(last.status))


def _ended_by_itself(last: EndedAttempt) -> Outcome:
    """Return the outcome for a program that never started a job. It may not use taskgraph at all, and may succeed."""
    if last.status == 0 and last.vanished:
        why = "the program has no loop over tg.steps and no job, so nothing was saved"
        return GiveUp(128 + signal.SIGKILL, f"rank {last.vanished[0]} was killed{_out_of_memory_note(last)}; {why}")
    if last.status == 0:
        return Done(0)
    return GiveUp(last.status, f"the program ended with status {last.status} before it started a job")


def _has_met(attempt: EndedAttempt) -> bool:
    return attempt.met or attempt.boundary is not None


def _fruitless(attempts: Sequence[EndedAttempt]) -> int:
    """Return how many of the latest relaunches in a row resumed no later than an earlier attempt (rule 6)."""
    count, furthest = 0, _resume_point(attempts[0])
    for before, attempt in pairwise(attempts):
        is_stuck = _resume_point(attempt) <= furthest or attempt.position == before.position != ""
        count = count + (not attempt.lost_host) if is_stuck else 0
        furthest = max(furthest, _resume_point(attempt))
    return count


def _suspect_task_note(attempts: Sequence[EndedAttempt]) -> str:
    """Return a sentence that blames a task which was running at the end of all `attempts`, or an empty string."""
    tasks = frozenset.intersection(*(attempt.working for attempt in attempts))
    return "".join(f". Task {task} was running each time, so it is probably the cause" for task in sorted(tasks)[:1])


def _resume_point(attempt: EndedAttempt) -> tuple[int, Epoch]:
    """Return the job number and the boundary at which an attempt resumed, as a key for comparing progress."""
    return attempt.job, -1 if attempt.boundary is None else attempt.boundary


def _describe_exit(attempt: EndedAttempt) -> str:
    if attempt.killed_rank:
        return "hung after a rank had been killed"
    if attempt.hung:
        return "hung"
    return f"was killed by signal {-attempt.status}" if attempt.status < 0 else f"ended with status {attempt.status}"


def _failure_status(attempt: EndedAttempt) -> int:
    return attempt.status if attempt.status > 0 else 1
