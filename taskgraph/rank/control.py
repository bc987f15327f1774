"""Connects the main thread of a rank with its sidecar: decisions and endings one way, errors and progress the other."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import partial

from taskgraph.checkpoints.gate import Gate
from taskgraph.engine.sidecar.sidecar import Sidecar
from taskgraph.engine.worker.control import Control
from taskgraph.errors import CoordinatorError, EpochAborted, GraphError
from taskgraph.ids import Epoch, Generation, Rank, TaskId
from taskgraph.notices import say
from taskgraph.protocol import etcd_keys
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.ending import Ending, JobEnded
from taskgraph.protocol.history import History
from taskgraph.protocol.lost_time import Ledger
from taskgraph.protocol.moves import Move
from taskgraph.protocol.pulse import JobPosition
from taskgraph.protocol.retries import Retry, RetryOver
from taskgraph.protocol.tombstone import Evidence
from taskgraph.rank.error_ending import ending_of_error
from taskgraph.rank.exit import exit_forked_child, exit_now
from taskgraph.rank.observer import Observer
from taskgraph.rank.rank_listener import RankListener
from taskgraph.record.activity import counts_as
from taskgraph.watch.timeline import Recovered, Timeline

log = logging.getLogger(__name__)

END_KNOWN_S = 5.0
"""How long to wait until etcd accepts the end of the job, or until the reason of an end is known, in seconds."""
SERVE_EVERY_S = 0.002
"""How often a rank receives messages while it waits for a decision, in seconds. The others may need its processor."""


class RankControl(Control):
    """The `Control` of a rank under MPI.

    Parameters
    ----------
    abort
        Ends the job through MPI, if the end can never be written to etcd.
    reached
        Returns the epoch that this rank entered last, and when.
    restoring, adopted
        Called before and after this rank has restored its state in a generation.
    launcher_gone
        Returns True if the launcher of this rank has ended.
    gate
        Stops this rank at a boundary if it is the root of a job that is to stop early.
    must_write
        Returns True if no rank may exit before etcd has the end of the job in this generation.
    can_be_replaced
        Returns True if the other ranks should go on without this one, when its device has failed.
    saves_after_fault
        Whether to `save` if they cannot. Otherwise the supervisor writes the snapshots, should it give up.
    save
        Writes a checkpoint before an error ends the job in this generation. Returns what to tell the user of it.
    loss_of_files
        Returns the ending of the job if the directory of this host is gone. An error then only follows from that.
    close_account
        Returns the ledger of the run, given its last position.
    on_recovered, on_finishing
        Called on each rank after a recovery, and when its last epoch is finished.
    replay_timeout_s
        How long a job that has failed may take to record a replay.
    """

    def __init__(
        self,
        rank: Rank,
        *,
        sidecar: Sidecar,
        listener: RankListener,
        timeline: Timeline,
        observer: Observer,
        abort: Callable[[int], None],
        reached: Callable[[], tuple[Epoch, float] | None],
        adopted: Callable[[Decision], None],
        launcher_gone: Callable[[], bool],
        gate: Gate,
        must_write: Callable[[Generation], bool],
        can_be_replaced: Callable[[], bool] = lambda: False,
        saves_after_fault: bool = False,
        restoring: Callable[[Decision], None] = lambda decision: None,
        save: Callable[[Generation], str | None] = lambda generation: None,
        close_account: Callable[[JobPosition], Ledger] = lambda position: Ledger(),
        loss_of_files: Callable[[], Ending | None] = lambda: None,
        on_recovered: Callable[[Recovered], None] = lambda recovered: None,
        on_finishing: Callable[[], None] = lambda: None,
        on_beat: Callable[[], None] = lambda: None,
        replay_timeout_s: float = 0.0,
    ) -> None:
        self._rank = rank
        self._process = os.getpid()
        self._sidecar = sidecar
        self._listener = listener
        self._timeline = timeline
        self._observer = observer
        self._abort = abort
        self._reached = reached
        self._restoring, self._adopted = restoring, adopted
        self._launcher_gone = launcher_gone
        self._gate = gate
        self.wants_snapshot = gate.wants  # type: ignore[method-assign]  # saves a call in each epoch
        self._must_write = must_write
        self._can_be_replaced, self._saves_after_fault = can_be_replaced, saves_after_fault
        self._save = save
        self._loss_of_files = loss_of_files
        self._close_account = close_account
        self._on_recovered, self._on_finishing = on_recovered, on_finishing
        self._on_beat = on_beat
        self._interrupted_at: JobPosition | None = None
        self._decision: Decision | None = None
        self._paused: Generation | None = None
        self._replay_timeout_s = replay_timeout_s
        self._replay_timer: threading.Timer | None = None
        self._entered: Decision | None = None  # unlike `_decision`, also while the tasks are restored
        self._is_recording = False

    @property
    def _speaks(self) -> bool:
        """Whether this rank tells the user of the job. It runs task 0: the root may be a spare, which knows no step."""
        return self._decision is not None and self._decision.layout.primary(0) == self._rank

    @counts_as("recovering")
    def next_decision(self, after: Generation, serve: Callable[[], bool]) -> tuple[Decision, History]:
        """Wait for the decision of a generation above `after`. Call `serve` repeatedly meanwhile."""
        self._interrupted_at = self._interrupted_at or self._observer.position(max(self._epochs - 1, 0))
        while True:
            decided = self._listener.ending_or_decision(after, 0.0 if serve() else SERVE_EVERY_S)
            if isinstance(decided, Ending):
                raise self._ended(decided)
            if decided is not None:
                return decided

    def restoring(self, decision: Decision) -> None:
        """Record that this rank begins to build the tasks that it takes over."""
        self._entered, self._is_recording = decision, decision.recording is not None
        if decision.recording is None:  # a death or another move may have come before this rank's request
            self._cancel_replay_timer()
        elif decision.layout.primary(decision.recording.task) == self._rank:
            self._start_replay_timer(self._retried_ending())
        self._restoring(decision)

    def resumed(self, decision: Decision) -> None:
        """Record that this rank has restored its state. One rank shows what was lost and where the job goes on."""
        self._decision = self._entered = decision
        self._adopted(decision)
        if not decision.is_first:
            recovered = self._timeline.resumed(decision, self._listener.decided_at, time.time())
            was, now = self._interrupted_at, self._observer.position(decision.boundary)
            repeated = 0 if was is None else was.earlier + was.done - now.earlier - now.done
            recovered, self._interrupted_at = replace(recovered, repeated=max(repeated, 0)), None
            if self._speaks:
                self._observer.recovered(recovered)
            self._on_recovered(recovered)

    def fail(
        self,
        error: BaseException,
        task: TaskId | None,
        epoch: Epoch | None,
        generation: Generation,
        retry: Retry | None = None,
    ) -> None:
        """End the job because of an error in the application, or go back. Print it if no other failure was first."""
        if os.getpid() != self._process:
            exit_forked_child(error)
        ending = self._loss_of_files() or ending_of_error(error, self._rank, task, epoch)
        # The check of a graph may name a task elsewhere.
        if isinstance(error, GraphError) and ending.task is not None and self._decision is not None:
            ending = replace(ending, rank=self._decision.layout.primary(ending.task))
        # If the terminal is closed together with the launcher, every `print` raises an error until the keeper kills
        # this rank.
        if self._launcher_gone():
            log.info("the launcher is gone, so this error does not count: %s", ending.describe())
            return
        if ending.is_of_device and self._can_be_replaced():
            say(f"the device of rank {self._rank} has failed with {ending.message}; the rank exits")
            os.kill(self._process, signal.SIGKILL)  # its library may hang in any cleanup
        if isinstance(error, RetryOver):
            ending = self._retried_ending().with_note(str(error))
        elif self._is_recording:
            ending = self._retried_ending().with_note(f"there is no replay: the repeat has failed: {ending.describe()}")
        if ending.lost or not self._sidecar.has_etcd:
            retry = None
        can_save = not ending.lost or (ending.is_of_device and self._saves_after_fault)
        if can_save and not self._is_recording and (retry is None or retry.records):
            ending = ending.with_note(self._save(generation) or "")
        if retry is None:
            self._end(ending, error, generation)
        else:
            self._go_back(retry, ending)

    def _go_back(self, retry: Retry, ending: Ending) -> None:
        decision, retry = self._entered, retry._replace(ending=ending.encode().decode())
        assert decision is not None
        self.ask_move(decision.generation, Move(decision.layout.primaries, decision.weights, retry=retry))
        if retry.records:
            self._start_replay_timer(ending)

    def _retried_ending(self) -> Ending:
        assert self._entered is not None and self._entered.retry is not None
        return Ending.decode(self._entered.retry.ending.encode())

    def _start_replay_timer(self, ending: Ending) -> None:
        """End the job when the time for its replay is over, even if user code or the store blocks the main thread."""

        def give_up() -> None:
            late = ending.with_note(f"the replay was not finished within replay_timeout_s={self._replay_timeout_s:g}")
            self._sidecar.ask_end(late).add_done_callback(partial(report_if_first, self._observer, late))

        if self._replay_timer is None:
            self._replay_timer = threading.Timer(self._replay_timeout_s, give_up)
            self._replay_timer.daemon = True
            self._replay_timer.start()

    def _cancel_replay_timer(self) -> None:
        if self._replay_timer is not None:
            self._replay_timer.cancel()
            self._replay_timer = None

    def _end(self, ending: Ending, error: BaseException, generation: Generation) -> None:
        accepted = self._sidecar.ask_end(ending, etcd_keys.must_be_current(self._rank, generation))
        try:
            if accepted.result(END_KNOWN_S):
                self._observer.failed(ending)
        except TimeoutError:  # perhaps only this rank has lost etcd, and the others go on without it
            log.warning("etcd does not answer; the job ends as soon as it does: %s", ending.describe())
            accepted.add_done_callback(partial(report_if_first, self._observer, ending))
            return
        except CoordinatorError as unwritten:
            log.error("%s; ending the job through MPI", unwritten)
            self._observer.failed(ending)
            self._abort(ending.status)
            raise JobEnded(ending) from error
        first = self._listener.ending()
        if first is not None:
            raise self._ended(first) from error

    def _ended(self, ending: Ending) -> JobEnded:
        self._cancel_replay_timer()
        return JobEnded(ending, everywhere=self._sidecar.has_etcd)

    def conclude(self, generation: Generation, status: int) -> None:
        """Write the status of a finished job."""
        if not self._sidecar.has_etcd and (not self._must_write(generation) or self._sidecar.wiped):
            log.warning("etcd does not answer, and has no record that the job has ended; no result is lost")
            return
        answer = self._sidecar.ask_end(Ending(status=status), etcd_keys.excluded_by_decision(generation))
        wait([answer], END_KNOWN_S)
        if not answer.done() and not self._must_write(generation):  # no rank depends on this record
            log.warning("etcd did not record the end of the job within %.1f s; no result is lost", END_KNOWN_S)
        elif not answer.done() or not won(answer):
            raise EpochAborted

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """Return True if the epoch may begin.

        Raises EpochAborted if the job has ended or a new generation has begun.
        """
        if self._gate.may_begin(epoch, committed) or self._is_recording:  # the last checkpoint has shut the gate
            if self._timeline.is_behind:
                self._timeline.epoch(epoch, time.time())
            return True
        assert self._decision is not None
        if self._listener.ending() is not None or self._listener.decision(self._decision.generation) is not None:
            raise EpochAborted
        is_pause = self._gate.is_paused and not self._gate.is_shut and committed >= epoch
        if is_pause and self._paused != self._decision.generation:
            generation = self._paused = self._decision.generation
            pause = Ending(status=1, message="paused", lost=True, is_asked_for=True, rank=self._rank, epoch=epoch)
            self._sidecar.ask_end(pause, etcd_keys.excluded_by_decision(generation))
        return False

    def needs_boundary(self) -> bool:
        """Return True if the next boundary shall come soon, for a checkpoint or the end of the job."""
        return self._gate.is_shut or self._gate.is_awaited or self._gate.is_paused

    @property
    def _epochs(self) -> Epoch:
        """The number of epochs that the job has finished, once this rank has finished the last."""
        reached = self._reached()
        return 0 if reached is None else reached[0] + 1

    @property
    def last_position(self) -> JobPosition:
        """How far the job has come, once this rank has finished the last epoch."""
        return self._observer.position(self._epochs)

    def ask_move(self, generation: Generation, move: Move) -> None:
        """Ask for a move that ends a generation."""
        self._sidecar.ask_move(generation, move)

    def beat(self) -> None:
        """Note that some rank has finished an epoch."""
        self._on_beat()

    def advise(self, text: str) -> None:
        """Tell the user how the job could be faster."""
        self._observer.advise(text)

    def finishing(self) -> None:
        """Show the final progress and release the terminal, so that the tasks can use it."""
        if self._speaks:
            self._observer.progress(self._epochs)
        self._observer.close()
        self._on_finishing()

    def fenced(self, by: Rank) -> None:
        """Exit at once. If etcd is away, this message is how a rank learns that it was declared dead."""
        log.warning("this rank exits: rank %d reports that the job has moved on without it", by)
        exit_now(0)

    def left(self) -> None:
        """Show, on one rank, a summary of the failures that the job has survived."""
        if self._speaks:
            position = self.last_position
            if (ledger := self._close_account(position)).failures:
                self._observer.survived(ledger, position)

    def lost(self, rank: Rank) -> None:
        """Report a rank as dead, because MPI says so."""
        self._sidecar.report_dead([rank], Evidence.PEER)


def report_if_first(observer: Observer, ending: Ending, done: Future[bool]) -> None:
    """Show an ending if the request for it was the first."""
    if won(done):
        observer.failed(ending)


def won(done: Future[bool]) -> bool:
    """Return True if a request to end the job was the first."""
    return not done.cancelled() and done.exception() is None and done.result()
