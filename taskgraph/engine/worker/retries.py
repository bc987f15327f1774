"""What a rank does about the exceptions of its tasks before they end the job (`taskgraph.protocol.retries`)."""

from __future__ import annotations

from taskgraph._native.channel import EpochRunner
from taskgraph.config import Config
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.retries import SET_EPOCH, Retry, RetryOver, next_retry
from taskgraph.snapshots.replicas import Replicas


class Retries:
    """The part of one rank."""

    def __init__(self, config: Config, replicas: Replicas, runner: EpochRunner) -> None:
        self._config, self._replicas, self._runner = config, replicas, runner
        self._last: Retry | None = None
        self._failed: Retry | None = None
        self._applies = False

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, before the tasks are restored.

        Raises
        ------
        RetryOver
            Another rank has asked for a retry, and could not know that this one has unprotected state.
        """
        is_new, self._last = decision.retry != self._last, decision.retry
        self._applies = self._config.needs.composes_graphs and len(decision.live) + len(decision.gone) > 1
        self._replicas.recording = decision.recording
        if is_new and decision.recording is None and self._replicas.why_unprotected:
            raise RetryOver("there is no retry, since the job is NOT PROTECTED")

    def note(self, error: BaseException, task: TaskId | None, *, is_computing: bool) -> None:
        """Take note of where an error was raised. With a lookahead, it may count only in a later generation."""
        is_of_program = isinstance(error, Exception) and not isinstance(error, TaskgraphError)
        is_of_epoch = is_computing and self._replicas.shutdowns.callback is None
        running = self._runner.running
        if isinstance(error, RetryOver):
            self._failed = self._last
        elif self._applies and is_of_program and is_of_epoch and task is not None:
            self._failed = Retry(task, self._runner.entered, SET_EPOCH if running is None else running.index)
        else:
            self._failed = None

    def wanted(self, safe: Epoch) -> Retry | None:
        """Return how the job shall go back because of the noted error, or None if it ends."""
        if self._failed is None or self._replicas.recording is not None:
            return None
        return next_retry(self._failed, self._last, safe, self._config, is_protected=not self._replicas.why_unprotected)

    def is_beside_recording(self, task: TaskId | None) -> bool:
        """Return True if the error of a task must not end the job, since the recorded task may still get to its own."""
        recording = self._replicas.recording
        return recording is not None and task not in (None, recording.task) and self._runner.number >= recording.epoch

    def run_other_tasks(self, error: Exception) -> None:
        """Raise the error of a processor, unless the job records another task, which may need values from this rank."""
        failed = None
        while (running := self._runner.running) and running is not failed and self.is_beside_recording(running.task):
            failed = running
            try:
                self._runner.run()
            except Exception as later:
                error = later
        raise error
