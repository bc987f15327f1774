"""Decide when checkpoints are written, and complete them. The root of a generation does this, in one round for each.

The root requests a checkpoint of a future boundary through etcd, so that all ranks keep the snapshots of that boundary.
When the boundary is safe, they write the files of their tasks. The root waits for one file after the other, writes
the manifest, and announces the checkpoint in etcd. Only one round is in progress at a time. If `checkpoint_every` is a
number, all ranks know the first boundary of a generation without a request.

A job that is about to end, after a signal (`protocol.stopping`) or an error, does not wait until the boundary is safe.

With snapshots on disk nothing is requested. The root votes for a boundary instead, and the round begins when its main
thread has paused there (`taskgraph.core.checkpoints.live_writer`).
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable

from taskgraph import trace
from taskgraph.config import Config
from taskgraph.core.checkpoints.catalog import CheckpointCatalog
from taskgraph.core.checkpoints.gate import Gate
from taskgraph.core.checkpoints.loan import Loan
from taskgraph.core.checkpoints.schedule import LIMIT_S, NOT_FINAL, CheckpointSchedule
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name, few, next_boundary
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import CheckpointFailed, CheckpointWanted, SaveRequested, StopRequested
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END, CommitPoint
from taskgraph.core.protocol.on_disk import longest_interval_s
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.core.protocol.stopping import PATIENCE_S, Amend, Locate, Stop, StopAction, StopOrder, as_it_is, epoch_at
from taskgraph.errors import CheckpointError, CoordinatorError
from taskgraph.ids import Epoch, TaskId

log = logging.getLogger(__name__)

POLL_S = 0.05
AHEAD_S = 0.1
"""How far ahead a requested boundary must lie at least, in seconds."""
_AGAIN_S = 1.0
_BASE_WAIT_S = 2.0
_BASE_NOTE = -1
"""The note that names the base of the final state. All other notes have the number of a task."""


def first_wanted(decision: Decision, config: Config) -> CheckpointWanted | None:
    """Return the first checkpoint of a generation, if all ranks know it without a request; else None."""
    if config.checkpoint_every == "auto":
        return None
    boundary = next_boundary(decision.boundary, 0, config.checkpoint_every)
    return CheckpointWanted(boundary, decision.generation)


def _pause_s(waited_s: float) -> float:
    """Return how long to wait before the next look for a file."""
    return min(max(POLL_S, waited_s / 10), 1.0)


class CheckpointRounds:
    """Runs the rounds of checkpoints, in the checkpoint thread. Every rank has one, but only the root uses it.

    Parameters
    ----------
    run
        Identity of the run.
    catalog
        The checkpoints in the store.
    progress
        Returns the epoch in which this rank is.
    gate
        Stops the main thread of the rank at a boundary.
    clock
        A monotonic clock, in seconds.
    locate
        Says where the job is at a boundary.

    Attributes
    ----------
    schedule
        When the next round is due. The cost of a checkpoint is the time from a safe boundary to a complete checkpoint.
    ask_end
        Ends the job. Called when a job that stops early has its checkpoint.
    amend
        Has the last word on that ending.
    asked_for
        A boundary that the program wants written, or None. Its main thread sets it.
    on_written, on_failed
        Called with each complete checkpoint, its cost in seconds and its size; and with why one was given up.
    is_on_disk
        Whether the snapshots of the job are on disk. The main thread sets it.
    """

    def __init__(
        self,
        config: Config,
        run: str,
        catalog: CheckpointCatalog,
        coordinator: Coordinator,
        progress: Callable[[], Epoch],
        gate: Gate,
        clock: Callable[[], float] = time.monotonic,
        locate: Locate = epoch_at,
    ) -> None:
        self._config = config
        self._run = run
        self._catalog = catalog
        self._coordinator = coordinator
        self.progress = progress
        self.gate = gate
        self._clock = clock
        self._generation = self._root = -1
        self._round: CheckpointWanted | None = None
        self._requested: set[Epoch] = set()
        self._safe_at: float | None = None
        self._sizes: dict[TaskId, int] = {}
        self._unannounced: Name | None = None
        self.schedule = CheckpointSchedule(config, clock)
        self._ahead_s = AHEAD_S
        self._known_at = math.inf  # when all ranks know of the request, so that its boundary may come
        self._rate = (0.0, 0, 0.0)
        self.locate = locate
        self._stop: Stop | None = None
        self._save: SaveRequested | None = None
        self._patient_until = 0.0
        self.ask_end: Callable[[Ending], object] = lambda ending: None
        self.amend: Amend = as_it_is
        self.asked_for: Epoch | None = None
        self._served: Epoch | None = None
        self.on_written: Callable[[Name, float, int], None] = lambda name, cost_s, nbytes: None
        self.on_failed: Callable[[str], None] = lambda why: None
        self._is_hurried = self._is_round_hurried = False
        self.is_on_disk = False
        self._loan: Loan | None = None
        self._early_failure: CheckpointFailed | None = None
        self._exit_status = NO_END
        self._saved_at = self._own_s = 0.0

    @property
    def busy(self) -> Name | None:
        """The checkpoint that is being written."""
        return None if self._round is None else Name(self._round.boundary, self._run, self._round.generation)

    @property
    def is_over(self) -> bool:
        """Whether the store has the end of the job from an earlier run."""
        return self._catalog.is_over

    @property
    def newest(self) -> Name | None:
        """The newest checkpoint that this rank has completed, or else that from which the run started."""
        return self._catalog.newest

    def on_report(self, report: CheckpointFailed | StopRequested | SaveRequested) -> None:
        """Handle the report of a rank that it could not write its files, or that it wants to end the job."""
        if isinstance(report, CheckpointFailed):
            self._failed(report)
        elif isinstance(report, SaveRequested):
            if report.generation == self._generation and report != self._save:
                self._save = report
                self._shut_gate()
        elif self._stop is None:
            log.info("rank=%d was asked to stop the job: %s", report.rank, report.why)
            config = self._config
            self._stop = Stop(report, self._clock(), config.stop_timeout_s, self.locate, self._amend, config.needs)
            self._shut_gate()
        elif (ending := self._stop.hear(report, self._clock(), self._catalog.newest)) is not None:
            self.ask_end(ending)

    def _amend(self, ending: Ending, boundary: Epoch) -> Ending:
        return self.amend(ending, boundary)  # a signal may come before the program has set it

    def hurry(self) -> None:
        """Write a checkpoint of the next boundary, whatever the schedule says."""
        if self._stop is None and self._save is None:
            self._is_hurried, self._is_round_hurried, self.schedule.due = True, False, 0.0
            if self._round is not None and self._safe_at is None:  # its boundary may be far ahead
                self._round = None

    def _shut_gate(self) -> None:
        """Stop the main thread, and drop the current round. The next one writes the last boundary."""
        self.gate.shut()
        self.schedule.due, self._patient_until = 0.0, self._clock() + PATIENCE_S
        if self._loan is None:  # else the job has paused for it, and can stop right there
            self._round = None

    def _failed(self, failed: CheckpointFailed) -> None:
        if self._round is None or (self._round.boundary, self._round.generation) != (
            failed.boundary,
            failed.generation,
        ):
            self._early_failure = failed
            return
        if failed.why:
            self._give_up(f"rank {failed.rank}: {failed.why}")
        else:  # the request reached the rank too late, when it had freed the snapshots
            log.info("boundary=%d was requested too late for rank %d", failed.boundary, failed.rank)
            self._ahead_s = min(2 * self._ahead_s, 10.0)
            self._round, self.schedule.due = None, 0.0

    def run_once(self, decision: Decision, history: History, commit_point: CommitPoint) -> float:
        """Do what is due. Return the number of seconds until the next call is needed."""
        now = self._clock()
        self._measure(now)
        self.gate.is_awaited = False
        self.enter(decision)
        if self.schedule.is_last_call(self.progress()):
            self.hurry()
        try:
            if self._unannounced is not None:
                self._announce(self._unannounced)
            if self.is_on_disk and self._round is None and self._stop is None:
                return self._ask_for_boundary(now)
            if self._round is None and (boundary := self.asked_for) != self._served and self._may_serve:
                self._served = boundary
                if boundary is not None and self._stop is None and self._save is None:
                    return self._want(CheckpointWanted(boundary, self._generation, base=self._catalog.base()))
            if self._round is None:
                return self._request(commit_point, now) if now >= self.schedule.due else self.schedule.due - now
            return self._look(self._round, history, commit_point, now)
        except CoordinatorError as error:
            log.debug("checkpoints are waiting for etcd: %s", error)
            self.gate.open()
            if self._round is None:
                self._give_back()
            return _AGAIN_S
        except CheckpointError as error:
            self._give_up(str(error))
            return _AGAIN_S

    @property
    def _may_serve(self) -> bool:
        return not self.schedule.failures and not self.is_on_disk

    def enter(self, decision: Decision) -> None:
        """Begin the rounds of a generation, unless it is the current one."""
        if decision.generation == self._generation:
            return
        self._generation, self._root = decision.generation, decision.live[0]
        self._safe_at = self._save = None
        self._saved_at = self._clock()
        self._give_back()
        if self.is_on_disk and decision.checkpoint is not None:  # an earlier root may have written it
            self._catalog.resumes_from(decision.checkpoint)
        if self._stop is not None:
            self._shut_gate()
            return
        self.gate.open()
        self._round, self._known_at = None if self.is_on_disk else first_wanted(decision, self._config), math.inf
        self._requested = set() if self._round is None else {self._round.boundary}
        self.schedule.begin()
        if self._is_hurried:
            self.hurry()

    def _measure(self, now: float) -> None:
        """Measure how many epochs the job finishes per second."""
        at, epoch, _ = self._rate
        if now - at >= 4 * POLL_S:
            reached = self.progress()
            self._rate = (now, reached, max(reached - epoch, 0) / (now - at))

    # ---- snapshots on disk ----

    def vote(self, boundary: Epoch, generation: int) -> Vote:
        """Return the vote on a checkpoint of the boundary that the root has just reached. For the main thread."""
        now, every = self._clock(), self._config.checkpoint_every
        if self.schedule.failures and now < self.schedule.due:
            return Vote.TOO_SOON
        is_wanted = self.gate.is_shut or self.gate.is_paused or boundary == self.asked_for
        is_due = generation == self._generation and now >= self._due_on_disk
        return Vote.NEEDED if is_wanted or is_due or (every != "auto" and boundary % every == 0) else Vote.LATER

    @property
    def _due_on_disk(self) -> float:
        config = self._config
        due = self.schedule.due if config.checkpoint_every == "auto" or self._is_hurried else math.inf
        if config.max_lost_s is None or self.schedule.failures:
            return due
        return min(due, self._saved_at + longest_interval_s(config.max_lost_s, self.schedule.cost_s or 0.0))

    def _ask_for_boundary(self, now: float) -> float:
        """Make a loop take a boundary once a checkpoint is due. Return when to look again."""
        due = self._due_on_disk
        self.gate.is_awaited = now >= due or self._config.checkpoint_every != "auto"
        return min(max(due - now, POLL_S), _AGAIN_S)

    def await_files(self, loan: Loan) -> None:
        """Begin the round of the boundary at which the job has paused. The loan is given back when it ends."""
        self._give_back()
        self._round, self._loan = CheckpointWanted(loan.name.boundary, loan.name.generation, at_once=True), loan
        self._safe_at, self._sizes, self._is_round_hurried = self._clock(), {}, self._is_hurried
        if self._early_failure is not None:
            self._failed(self._early_failure)

    def has_written(self) -> None:
        """Note that this rank is done with its own files. The others have about as much to write."""
        self._own_s = self._clock() - (self._safe_at or 0.0)

    def _give_back(self, *, is_complete: bool = False) -> None:
        loan, self._loan = self._loan, None
        if loan is not None:
            loan.give_back(is_complete=is_complete)

    # ---- a round ----

    def _request(self, commit_point: CommitPoint, now: float) -> float:
        """Request a checkpoint of the next boundary that all ranks can still keep, or, before a stop, of the last."""
        if self._save is not None:
            return self._request_before_error(self._save.boundary)
        if self._stop is not None:
            return self._request_last(self._stop, commit_point, now)
        every = self._config.checkpoint_every
        ahead = math.ceil(self._ahead_s * self._rate[2])
        if every == "auto" or self._is_hurried:
            boundary = self.gate.reserve(next_boundary(self.progress(), ahead, self._config.snapshot_grid or 1))
        else:
            boundary = next_boundary(self.progress(), ahead, every)
        if self._config.epochs is not None and boundary >= self._config.epochs:
            self.schedule.due = math.inf
            return _AGAIN_S
        return self._want(CheckpointWanted(boundary, self._generation, base=self._catalog.base()))

    def _want(self, wanted: CheckpointWanted) -> float:
        self._requested.add(wanted.boundary)
        write = etcd_keys.request_checkpoint(wanted)
        if not self._coordinator.write(write.entries, absent=write.absent):
            return _AGAIN_S  # the generation is over
        self._round, self._safe_at, self._is_round_hurried = wanted, None, self._is_hurried
        self._known_at = self._clock() + self._ahead_s
        return POLL_S

    def _want_at_once(self, boundary: Epoch) -> float:
        return self._want(CheckpointWanted(boundary, self._generation, at_once=True, base=self._catalog.base()))

    def _request_before_error(self, boundary: Epoch) -> float:
        if self._catalog.has(boundary):
            self.schedule.due = math.inf
            return _AGAIN_S
        return self._want_at_once(boundary)

    def _request_last(self, stop: Stop, commit_point: CommitPoint, now: float) -> float:
        """Write the boundary at which the job has stopped, or first the one before if that takes long. Then end it."""
        if commit_point.generation == self._generation and commit_point.end_boundary >= 0:  # it is about to end anyway
            self.gate.open()
            self.schedule.due = math.inf
            return _AGAIN_S
        if not self.gate.is_shut:  # it was opened after an error
            self._shut_gate()
        boundary = waiting = self.gate.waiting
        if waiting is None and now >= self._patient_until:
            boundary = self.gate.last
        if self.is_on_disk and waiting is None and boundary is not None:
            return self._follow(stop.without_snapshot(self._catalog.newest, now))
        if boundary is None:
            return POLL_S
        order = stop.decide(boundary, self._catalog.newest, now, is_there=waiting is not None)
        if order.action is StopAction.WRITE and not self.is_on_disk:
            return self._want_at_once(boundary)
        if order.action in (StopAction.GO_ON, StopAction.WRITE):  # on disk, the other ranks may have left it
            self.gate.let_pass(boundary)
        return self._follow(order)

    def _follow(self, order: StopOrder) -> float:
        if order.news is not None:
            log.warning("%s", order.news)
        if order.ending is not None:
            self.ask_end(order.ending)
            self.schedule.due = math.inf
        return POLL_S

    def _look(self, wanted: CheckpointWanted, history: History, commit_point: CommitPoint, now: float) -> float:
        """Check the progress of a round, and complete the checkpoint when all files are there."""
        if not wanted.at_once and (commit_point.generation != wanted.generation or commit_point.safe < wanted.boundary):
            self.gate.is_awaited = now >= self._known_at
            return POLL_S
        if self._loan is None and commit_point.end_boundary == wanted.boundary:  # `end` writes the final state
            self._round, self.schedule.due = None, math.inf
            return _AGAIN_S
        if self._safe_at is None:
            self._safe_at, self._sizes = now, {}
        name = Name(wanted.boundary, self._run, wanted.generation)
        sizes, took_s = self._sizes, now - self._safe_at
        are_written = self._are_written(name, sizes, has_base=wanted.base is not None)
        if self._loan is not None and not self._loan.is_good():
            raise CheckpointError("the job has stopped waiting for it")
        if are_written:
            self._finish(name, wanted.base, history, tuple(sizes[task] for task in range(self._config.num_tasks)))
            return 0.0
        if took_s > LIMIT_S + 3 * self._own_s:
            raise CheckpointError(f"the files of tasks {self._missing(name)} were not written within {LIMIT_S:.0f} s")
        return _pause_s(took_s) if self._loan is None else _pause_s(took_s) / 10  # the whole job is waiting

    def _are_written(self, name: Name, sizes: dict[TaskId, int], *, has_base: bool) -> bool:
        """Add the files that have come to `sizes`. Return True if all are there."""
        tasks = range(self._config.num_tasks)
        sizes |= self._catalog.store.arrived(name, (task for task in tasks if task not in sizes), has_base=has_base)
        return all(task in sizes for task in tasks)

    def _missing(self, name: Name) -> str:
        return few(set(range(self._config.num_tasks)) - self._catalog.store.sizes(name).keys())

    def _finish(self, name: Name, base: Name | None, history: History, sizes: tuple[int, ...]) -> None:
        self._catalog.is_after_error = self._save is not None
        self._exit_status = NO_END if self._loan is None else self._loan.exit_status
        self._catalog.complete(name, history, sizes, base=base, exit_status=self._exit_status)
        if self._loan is not None:
            trace.reached("snapshot.listed")
        assert self._safe_at is not None
        if self.schedule.failures:
            log.warning("checkpoints are working again: %s is complete", name)
        self.schedule.completed(self._safe_at)
        self._saved_at = self._clock()
        self._round = None
        self._is_hurried, self._is_round_hurried = self._is_hurried and not self._is_round_hurried, False
        if self._stop is not None or self._save is not None or self._is_hurried:
            self.schedule.due = 0.0
        log.info("checkpoint=%s bytes=%d ms=%.1f", name, sum(sizes), 1000 * (self.schedule.cost_s or 0.0))
        self._unannounced = name
        self._announce(name)
        self._give_back(is_complete=self._catalog.newest == name)
        if self._catalog.newest == name:
            self.on_written(name, self.schedule.cost_s or 0.0, sum(sizes))
        self._catalog.prune(self.busy)

    def _announce(self, name: Name) -> None:
        write = etcd_keys.complete_checkpoint(name, self._exit_status)
        was_written = self._coordinator.write(write.entries, absent=write.absent)
        self._unannounced = None
        if not was_written:  # the next generation has begun without this checkpoint, perhaps from an older boundary
            self._catalog.take_back(name)

    def _give_up(self, why: str) -> None:
        self._catalog.discard(self.busy)
        failed, self._round, self._is_hurried = self._round, None, False
        self.on_failed(why)
        if self._save is not None:  # the rank with the error waits for the outcome
            self.schedule.due = math.inf
            self.report(CheckpointFailed(self._save.boundary, self._generation, self._root, why))
            return
        if self._stop is not None:
            self._stop.has_failed = True
        boundary = None if failed is None else failed.boundary
        self.schedule.failed(boundary, why, self._catalog.newest, stops=self._stop is not None)
        self.gate.open()
        self._give_back()

    def report(self, failed: CheckpointFailed) -> None:
        """Tell all ranks that a checkpoint is not written. Any rank may call this."""
        write = etcd_keys.fail_checkpoint(failed)
        try:
            self._coordinator.write(write.entries, absent=write.absent)
        except CoordinatorError as error:
            log.debug("the failure of a checkpoint was not reported: %s", error)

    # ---- the end ----

    def end_on_disk(self, boundary: Epoch, *, was_shut_down: bool) -> None:
        """Mark the job as finished. Its final state was written before ``exit``, if the store worked."""
        if self._catalog.has(boundary):
            self._catalog.was_shut_down = was_shut_down
            self._catalog.make_final()
            self._catalog.end(None)
        else:
            self._catalog.discard()
            log.warning(NOT_FINAL, f"it could not be written to {self._catalog.store.url}")

    def announce_final_base(self, last: Name) -> Name | None:
        """Choose the base of the final state, and tell the other ranks through the store: etcd may be gone."""
        # A round may have left files of the same name. Only whole ones can be told from these.
        is_new = last.generation == self._generation and last.boundary not in self._requested
        base = self._catalog.base(final=True) if is_new else None
        with contextlib.suppress(CheckpointError):
            self._catalog.store.expect(last)
            self._catalog.store.announce(last, _BASE_NOTE, f"{base}\n".encode())
        return base

    def await_final_base(self, last: Name) -> Name | None:
        """Return the base that the root has announced, or None if that takes long: a whole file is always right."""
        began = self._clock()
        with contextlib.suppress(CheckpointError):
            while (waited_s := self._clock() - began) < _BASE_WAIT_S:
                note = self._catalog.store.announced(last, _BASE_NOTE, is_again=True)
                if note.endswith(b"\n"):
                    return Name.parse(note.decode(errors="replace").strip())
                time.sleep(max(POLL_S, waited_s / 2))
        return None

    def give_up_end(self, last: Name, why: object) -> None:
        """Say that the final state is not stored, and free the room that its files take."""
        self._catalog.discard(last)
        log.warning(NOT_FINAL, why)

    def end(
        self,
        last: Name,
        history: History,
        is_patient: Callable[[], bool],
        *,
        base: Name | None = None,
        was_shut_down: bool = False,
    ) -> None:
        """Complete the checkpoint of the final state, and mark the job as finished.

        Parameters
        ----------
        last
            The checkpoint of the final state. All ranks are writing its files.
        is_patient
            Returns False when the wait for these files must end.
        base
            The result of `announce_final_base`.
        """
        store, tasks, began = self._catalog.store, range(self._config.num_tasks), self._clock()
        sizes: dict[TaskId, int] = {}
        while not self._are_written(last, sizes, has_base=base is not None):
            if not is_patient():
                self.give_up_end(
                    last, f"the files of tasks {self._missing(last)} were not written to {store.url} in time"
                )
                return
            time.sleep(_pause_s(self._clock() - began))
        if base is None:  # the files seen first may have been of a round, and replaced
            sizes |= store.arrived(last, tasks, has_base=False)
        self._catalog.was_shut_down = was_shut_down
        self._catalog.complete(last, history, tuple(sizes[task] for task in tasks), base=base, final=True)
        self.on_written(last, self._clock() - began, sum(sizes.values()))
        self._catalog.end(None if self.busy == last else self.busy)  # a round may have asked for the last boundary
