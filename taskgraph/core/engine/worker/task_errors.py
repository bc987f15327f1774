"""Pass the exceptions of a rank to `taskgraph.core.protocol.rollback`, and carry out its verdicts."""

from __future__ import annotations

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.reasons import SET_EPOCH
from taskgraph.core.protocol.rollback import Failure, FailureDue, RecordingOver, Rollbacks, Situation, is_bystander
from taskgraph.core.replicas import Replicas
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch, TaskId


class TaskErrors:
    """Handles the exceptions that interrupt a generation on one rank."""

    def __init__(
        self, rollbacks: Rollbacks, member: Member, replicas: Replicas, runner: EpochRunner, control: Control
    ) -> None:
        self.rollbacks = rollbacks
        self._member, self._replicas = member, replicas
        self._runner, self._control = runner, control

    def restoring(self) -> None:
        """Start the pause that precedes a retry. Raises FailureDue if this rank refuses the retry."""
        if pause_s := self.rollbacks.restoring(is_protected=not self._replicas.why_unprotected):
            self._control.hold_epochs(pause_s)

    def handle(self, error: BaseException, task: TaskId | None, epoch: Epoch | None, *, is_computing: bool) -> None:
        """Roll back or end the job after an error in `task` and `epoch`. Raises JobEnded like `Control.carry_out`."""
        if isinstance(error, RecordingOver):
            self._control.carry_out(self.rollbacks.recorded(str(error)), self._member.generation)
        elif isinstance(error, FailureDue):
            self._judge(error.failure)
        elif (ending := self._control.ending_of(error, task, epoch)) is not None:
            if is_computing and isinstance(error, Exception | SystemExit):
                self._judge(Failure(ending, task, epoch, self._processor(error)))
            else:
                self._judge(Failure(ending, task))

    def _processor(self, error: BaseException) -> int | None:
        """Return the index of the processor that raised an error, or None if repeating the epoch cannot help."""
        if isinstance(error, SystemExit | TaskgraphError) or self._replicas.shutdowns.callback is not None:
            return None
        running = self._runner.running
        return SET_EPOCH if running is None else running.index

    def _judge(self, failure: Failure) -> None:
        member, control = self._member, self._control
        committed, safe = (-1, -1) if member.decision is None else (member.committed, member.safe)
        situation = Situation(committed, safe, not self._replicas.why_unprotected, control.has_etcd)
        control.carry_out(self.rollbacks.failed(failure, situation), member.generation)

    def run_other_tasks(self, error: Exception) -> None:
        """Re-raise the error of a processor, but first run the other tasks if a replay is being recorded.

        The task that is being recorded may need their values.
        """
        runner, failed = self._runner, None
        while (running := runner.running) and running is not failed:
            if not is_bystander(self.rollbacks.recording, running.task, runner.number):
                break
            failed = running
            try:
                runner.run()
            except Exception as later:
                error = later
        raise error
