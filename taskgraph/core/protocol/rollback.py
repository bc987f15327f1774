"""The state machine that decides whether an exception is postponed, retried or recorded, or ends the job.

The first of these rules that applies decides:

1. A job that records a replay has already failed, and ends with its first error whatever happens on the way.
2. An error in an epoch that has run ahead is postponed until the epochs before it are committed in lockstep.
3. An exception of a task's own code is retried, as long as the job is protected and has retries left.
4. Otherwise the job writes a checkpoint. If it can, it then goes back once more to record a replay of the task.
5. The job ends.

The count of retries and the recording are part of the decision, so they outlive the rank that has asked for them.
"""

from __future__ import annotations

from typing import NamedTuple

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.reasons import ReplayRun, Retry
from taskgraph.core.protocol.strides import Repeat, error_counts
from taskgraph.ids import Epoch, TaskId

LONGEST_PAUSE_S = 60


class Failure(NamedTuple):
    """An exception on one rank.

    Attributes
    ----------
    ending
        How the job would end because of it.
    task
        The task whose code was running, if any.
    epoch
        The epoch that was running. None: the exception does not belong to an epoch.
    processor
        The processor that has raised, or `SET_EPOCH`. None: the exception is neither retried nor recorded.
    """

    ending: Ending
    task: TaskId | None = None
    epoch: Epoch | None = None
    processor: int | None = None


class Situation(NamedTuple):
    """What a rank knows when it handles a failure. Without etcd, no new generation can begin."""

    committed: Epoch
    safe: Epoch
    is_protected: bool
    has_etcd: bool = True


class Ignore(NamedTuple):
    """Do nothing: another rank will end the job."""


class GoBack(NamedTuple):
    """Ask for a new generation."""

    reason: Repeat | Retry


class SaveAndRecord(NamedTuple):
    """Write a checkpoint, and then ask for a generation that records a replay."""

    task: TaskId
    epoch: Epoch
    processor: int
    ending: Ending

    def reason(self, saved: str) -> ReplayRun:
        """Return the request, given what the user has to know about the checkpoint."""
        return ReplayRun(self.task, self.epoch, self.processor, self.ending.with_note(saved).encode().decode())


class End(NamedTuple):
    """End the job, after a checkpoint if it `saves`."""

    ending: Ending
    saves: bool


Verdict = Ignore | GoBack | SaveAndRecord | End


class FailureDue(BaseException):
    """Interrupts a generation for an earlier failure, which has to be judged now."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure)
        self.failure = failure


class RecordingOver(BaseException):
    """Interrupts a generation that has nothing more to record. The argument is a message for the user."""


def pause_s(tries: int) -> int:
    """Return how long the job waits before a retry. Five retries wait 31 s in all."""
    return min(1 << (tries - 1), LONGEST_PAUSE_S)


def has_progressed(last: Retry, epoch: Epoch, safe: Epoch) -> bool:
    """Return True if an exception in this epoch starts a new count of retries."""
    return is_other_epoch(last, epoch) and has_newer_snapshot(last, safe)


def is_other_epoch(last: Retry, epoch: Epoch) -> bool:
    """Return True unless the same epoch fails again. Paced snapshots on the way to it would prolong a hopeless job."""
    return epoch != last.epoch


def has_newer_snapshot(last: Retry, safe: Epoch) -> bool:
    """Return True if the job would not go back as far as the last time."""
    return safe > last.boundary


def has_tries_left(tries: int, retries: int) -> bool:
    """Return True if the retry with this number is allowed."""
    return tries <= retries


def may_retry(is_protected: bool) -> bool:
    """Return True if a rank agrees to a retry. Going back would not restore its unprotected state."""
    return is_protected


def stays_postponed(epoch: Epoch, repeat: Repeat | None, is_new_attempt: bool) -> bool:
    """Return True if a postponed error still counts in a new generation.

    It does only if its own request has won. Otherwise a real error will occur again, whereas one that a death has
    caused, or one that the retry of another rank has outlasted, must not.
    """
    return repeat == Repeat(epoch + 1) and not is_new_attempt


def has_effects(recording: ReplayRun | None) -> bool:
    """Return True if a generation runs callbacks and writes checkpoints. A recording leaves both to the next run."""
    return recording is None


def is_bystander(recording: ReplayRun | None, task: TaskId | None, epoch: Epoch | None) -> bool:
    """Return True if the error of a task must not end the job, since the recorded task may still reach its own."""
    if recording is None or task is None or epoch is None:
        return False
    return task != recording.task and epoch >= recording.epoch


def first_error(reason: Retry | ReplayRun, note: str) -> Ending:
    """Return the ending for the error that has made the job go back, with a further message."""
    return Ending.decode(reason.ending.encode()).with_note(note)


class Rollbacks:
    """The state machine of one rank, through all generations.

    Parameters
    ----------
    retries
        The option of that name.
    records
        Whether a job that has failed records a replay.

    Attributes
    ----------
    postponed
        The failure that this rank reports when the job has repeated all epochs before it.
    """

    def __init__(self, decision: Decision, *, retries: int, records: bool) -> None:
        self._decision = decision
        self._retries = retries
        self._records = records
        self._can_go_back = len(decision.live) > 1
        self._accepted = decision.retry
        self.postponed: Failure | None = None

    @property
    def recording(self) -> ReplayRun | None:
        """`Decision.recording` of the current generation."""
        return self._decision.recording

    def adopt(self, decision: Decision) -> None:
        """Enter a generation. A slow rank may have skipped some."""
        before, self._decision = self._decision, decision
        if self.postponed is not None:
            assert self.postponed.epoch is not None
            is_new_attempt = decision.retry != before.retry or decision.recording is not None
            if not stays_postponed(self.postponed.epoch, decision.repeat, is_new_attempt):
                self.postponed = None

    def restoring(self, *, is_protected: bool) -> int:
        """Return for how many seconds no epoch may begin. A pause outlasts its generation, and is returned only once.

        Raises
        ------
        FailureDue
            Another rank has asked for a retry, and could not know that this one has unprotected state.
        """
        retry = self._decision.retry
        if retry is None or retry == self._accepted or self.recording is not None:
            return 0
        if not may_retry(is_protected):
            ending = first_error(retry, "not retrying, because the job is NOT PROTECTED")
            self.postponed = Failure(ending, retry.task, retry.epoch, retry.processor)
            raise FailureDue(self.postponed)
        self._accepted = retry
        return pause_s(retry.tries)

    def before_epoch(self, epoch: Epoch) -> None:
        """Raise FailureDue if a failure was postponed until this epoch."""
        if self.postponed is not None and self.postponed.epoch == epoch:
            raise FailureDue(self.postponed)

    def before_exit(self) -> None:
        """Raise RecordingOver if a job that has failed is about to finish, as after an earlier ``shutdown``."""
        if self.recording is not None:
            raise RecordingOver("no replay was recorded: the rerun ended before the epoch of the error")

    def failed(self, failure: Failure, situation: Situation) -> Verdict:
        """Decide what to do about a failure. The rank leaves its generation in any case."""
        is_due, self.postponed = failure is self.postponed, None
        ending, task, epoch, processor = failure
        if self.recording is not None:
            if is_bystander(self.recording, task, epoch):
                return Ignore()
            return self.recorded(f"no replay was recorded: the rerun failed: {ending.describe()}")

        if epoch is None or ending.lost:
            return End(ending, saves=True)
        if self._decision.lookahead and not is_due and not error_counts(epoch, situation.committed):
            self.postponed = failure
            return GoBack(Repeat(epoch + 1))
        if task is None or processor is None or not (self._can_go_back and situation.has_etcd):
            return End(ending, saves=True)

        last = self._decision.retry
        tries = 1 if last is None or has_progressed(last, epoch, situation.safe) else last.tries + 1
        if may_retry(situation.is_protected) and has_tries_left(tries, self._retries):
            total = 1 if last is None else last.total + 1
            return GoBack(Retry(task, epoch, processor, ending.encode().decode(), tries, total))
        return SaveAndRecord(task, epoch, processor, ending) if self._records else End(ending, saves=True)

    def recorded(self, note: str) -> End:
        """End a job that records, with a message about its replay."""
        assert self.recording is not None
        return End(first_error(self.recording, note), saves=has_effects(self.recording))
