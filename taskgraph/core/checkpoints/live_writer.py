"""Write checkpoints from the live state of a job whose snapshots are on disk (`taskgraph.core.protocol.on_disk`).

The main thread waits, but the checkpoint thread does the writing. So a store that hangs holds up only that thread, and
the main thread goes on after ``checkpoint_timeout_s``.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping

from taskgraph.config import Config
from taskgraph.core.checkpoints.loan import LentTask, Loan
from taskgraph.core.checkpoints.rounds import CheckpointRounds
from taskgraph.core.checkpoints.task_files import TaskFiles
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.etcd_keys import CheckpointFailed
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.errors import CheckpointError
from taskgraph.ids import Epoch, Rank, TaskId

log = logging.getLogger(__name__)


class LiveWriter:
    """Writes the files of one rank from its live state.

    Parameters
    ----------
    run
        Identity of the run.
    wake
        Makes the checkpoint thread call `run_once`.
    """

    def __init__(
        self, config: Config, run: str, rank: Rank, files: TaskFiles, rounds: CheckpointRounds, wake: Callable[[], None]
    ) -> None:
        self._config, self._run, self._rank = config, run, rank
        self._files, self._rounds, self._wake = files, rounds, wake
        self._offered: deque[tuple[Loan, Decision]] = deque()
        self._overdue: Loan | None = None
        self._marks: deque[tuple[Name, TaskId]] = deque()
        self._last: Name | None = None

    # ---- called by the main thread ----

    def adopt(self, decision: Decision) -> None:
        """Enter a generation whose snapshots are on disk."""
        self._rounds.wishes.is_on_disk = True
        self._decision, self._last = decision, decision.checkpoint

    @property
    def _is_stuck(self) -> bool:
        return self._overdue is not None and not self._overdue.returned.is_set()

    def vote(self, boundary: Epoch) -> Vote:
        """Return the vote of the root on a checkpoint of the boundary that it has just reached."""
        return Vote.TOO_SOON if self._is_stuck else self._rounds.vote(boundary, self._decision.generation)

    def write(
        self, boundary: Epoch, tasks: Mapping[TaskId, LentTask], exit_status: int, serve: Callable[[], object]
    ) -> bool:
        """Write the files of some tasks, and call `serve` repeatedly meanwhile. Their state may change afterwards.

        Returns True if this is the root, and the checkpoint is complete.
        """
        loan = Loan(Name(boundary, self._run, self._decision.generation), tasks, exit_status)
        self._last = loan.name
        if self._is_stuck:
            self._give_up(loan, f"an earlier write to {self._files.url} has not returned")
            return False

        nbytes = sum(len(part) for task in tasks.values() for part in task.parts)
        timeout_s = self._config.checkpoint_timeout_s
        self._offered.append((loan, self._decision))
        self._wake()
        if not loan.wait(timeout_s, nbytes, serve):
            self._overdue = loan
            self._give_up(loan, f"{self._files.url} has not responded for {timeout_s:g} s (checkpoint_timeout_s)")
        return loan.is_complete

    def _give_up(self, loan: Loan, why: str) -> None:
        boundary, _, generation = loan.name
        if self._decision.live[0] == self._rank:
            log.warning(
                "NO CHECKPOINT of snapshot %s: %s. The job continues, and tries again once it has", boundary, why
            )
        else:
            self._rounds.report(CheckpointFailed(boundary, generation, self._rank, why))

    def called(self, task: TaskId, boundary: Epoch) -> None:
        """Record that the callbacks of a task have run up to a boundary, so that a restore does not repeat them."""
        if self._last is not None and self._last.boundary == boundary:
            self._files.called.add((self._last, task))
            self._marks.append((self._last, task))
            self._wake()

    # ---- in the checkpoint thread ----

    def run_once(self) -> None:
        """Write what the main thread has asked for."""
        self.write_marks()
        while self._offered:
            loan, decision = self._offered.popleft()
            try:
                self._write(loan, decision)
            except BaseException:
                loan.give_back()
                raise

    def write_marks(self) -> None:
        """Write what `called` has recorded."""
        while self._marks:
            try:
                self._files.mark_called(*self._marks.popleft())
            except CheckpointError as error:
                log.warning("%s; after a failure, its callbacks may be repeated", error)
                self._marks.clear()

    def _write(self, loan: Loan, decision: Decision) -> None:
        if not loan.is_good():
            loan.give_back()
            return
        is_root = decision.live[0] == self._rank
        if is_root:
            self._rounds.enter(decision)
            self._rounds.await_files(loan)
        try:
            self._files.write_lent(loan, decision.tasks_on(decision.host_of[self._rank]))
        except CheckpointError as error:
            failed = CheckpointFailed(loan.name.boundary, loan.name.generation, self._rank, str(error))
            (self._rounds.on_report if is_root else self._rounds.report)(failed)
        if is_root:
            self._rounds.has_written()
        else:
            loan.give_back()
