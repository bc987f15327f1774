"""The state machine that decides what follows an exception: postpone it, retry, record a replay, or end the job.

The first of these rules that applies decides:

1. A job that is recording a replay has already failed. It ends with its original error, whatever happens during the
   recording.
2. An error in an epoch that has run ahead of the commits is postponed until the earlier epochs have been repeated and
   committed in lockstep.
3. An exception from a task's own code is retried, if no unprotected state has been found and retries are left.
4. Otherwise the job writes a checkpoint. If possible, it then rolls back once more, to record a replay of the task.
5. The job ends.

The retry count and the request for a replay are stored in the decision, so they survive the death of the rank that
asked for them.
"""

from __future__ import annotations

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.reasons import ReplayRun, Retry
from taskgraph.core.protocol.strides import Repeat, error_counts
from taskgraph.data_classes import NamedTuple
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
        The epoch that was running, or None if the exception was raised outside any epoch.
    processor
        The index of the processor that raised, or `SET_EPOCH`. If it is None, the exception is not retried, and no
        replay is recorded.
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
    """Roll back, by requesting a new generation."""

    reason: Repeat | Retry


class SaveAndRecord(NamedTuple):
    """Write a checkpoint, and then ask for a generation that records a replay."""

    task: TaskId
    epoch: Epoch
    processor: int
    ending: Ending

    def reason(self, saved: str) -> ReplayRun:
        """Return the request for that generation. `saved` is a note for the user about the checkpoint."""
        return ReplayRun(self.task, self.epoch, self.processor, self.ending.with_note(saved).encode().decode())


class End(NamedTuple):
    """End the job. If `saves` is set, write a checkpoint first."""

    ending: Ending
    saves: bool


Verdict = Ignore | GoBack | SaveAndRecord | End


class FailureDue(BaseException):
    """Raised to interrupt a generation when a failure that was postponed has to be handled."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure)
        self.failure = failure


class RecordingOver(BaseException):
    """Raised to interrupt a generation that has nothing more to record. The argument is a message for the user."""


def pause_s(tries: int) -> int:
    """Return the seconds to wait before retry number `tries`. The pause doubles, so five retries wait 31 s in all."""
    return min(1 << (tries - 1), LONGEST_PAUSE_S)


def has_progressed(last: Retry, epoch: Epoch, safe: Epoch) -> bool:
    """Return True if the job has progressed since the `last` retry, so that a failure in `epoch` resets the count."""
    return is_other_epoch(last, epoch) and has_newer_snapshot(last, safe)


def is_other_epoch(last: Retry, epoch: Epoch) -> bool:
    """Return True unless the epoch of the `last` retry has failed again.

    A newer snapshot alone does not prove progress. Snapshots that are paced by time may fall ever closer to the failing
    epoch, and each would reset the retry count of a job that cannot succeed.
    """
    return epoch != last.epoch


def has_newer_snapshot(last: Retry, safe: Epoch) -> bool:
    """Return True if the job would roll back to a later boundary than it did for the `last` retry."""
    return safe > last.boundary


def has_tries_left(tries: int, retries: int) -> bool:
    """Return True if retry number `tries` is within the limit `retries`."""
    return tries <= retries


def may_retry(is_protected: bool) -> bool:
    """Return True if a rank agrees to a retry. It refuses if it has unprotected state, which a rollback would miss."""
    return is_protected


def stays_postponed(epoch: Epoch, repeat: Repeat | None, is_new_attempt: bool) -> bool:
    """Return True if an error that was postponed in `epoch` remains pending in a new generation.

    It does only if the `Repeat` that was requested for this error has won, and no retry or recording has begun since
    (`is_new_attempt`). Otherwise the error is dropped. A genuine error will simply occur again. An error that a death
    caused, or a transient one that has passed during another rank's retry, must not count against the job.
    """
    return repeat == Repeat(epoch + 1) and not is_new_attempt


def has_effects(recording: ReplayRun | None) -> bool:
    """Return True if a generation runs callbacks and writes checkpoints.

    A generation that records a replay does neither, because the next run resumes before it and would repeat them.
    """
    return recording is None


def is_bystander(recording: ReplayRun | None, task: TaskId | None, epoch: Epoch | None) -> bool:
    """Return True if an error of `task` in `epoch` is ignored while a replay of another task is being recorded.

    From the recorded epoch on, such an error must not end the job, since the recorded task may still reach its own
    error.
    """
    if recording is None or task is None or epoch is None:
        return False
    return task != recording.task and epoch >= recording.epoch


def first_error(reason: Retry | ReplayRun, note: str) -> Ending:
    """Return the ending for the error that caused the rollback, with `note` appended to its message."""
    return Ending.decode(reason.ending.encode()).with_note(note)


class Rollbacks:
    """The state machine for the exceptions of one rank. It lasts through all generations.

    Parameters
    ----------
    retries
        The option ``retries``.
    records
        Whether a job that has failed records a replay.

    Attributes
    ----------
    postponed
        The failure that this rank will report once the job has repeated all earlier epochs, or None.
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
        """Return the seconds to pause before the next epoch, if the current decision contains a new retry, or else 0.

        A pause continues even if another generation begins, so it is returned only once per retry.

        Raises
        ------
        FailureDue
            This rank has unprotected state, which the rank that requested the retry could not know.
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
        """Raise RecordingOver if the job is about to finish normally while it is recording a replay.

        This happens if a task calls ``shutdown`` before the epoch of the error. The failed job must not succeed.
        """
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
        """Return the verdict that ends a job after its recording. `note` tells the user what became of the replay."""
        assert self.recording is not None
        return End(first_error(self.recording, note), saves=has_effects(self.recording))
