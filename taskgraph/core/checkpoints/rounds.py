"""Decide when checkpoints are written, and complete them. The root of a generation does this, in one round for each.

The root requests a checkpoint of a future boundary through etcd, so that all ranks keep the snapshots of that boundary.
When the boundary is safe, they write the files of their tasks. The root waits for one file after the other, writes
the manifest, and announces the checkpoint in etcd. Only one round is in progress at a time:

===========  =========================================================================  ===========
state        event                                                                      next state
===========  =========================================================================  ===========
`Idle`       a checkpoint is due, the program asks for one, or a stop or an error does  `Requested`
`Requested`  its boundary is safe. A stop or an error does not wait for that            `Writing`
`Requested`  a checkpoint is wanted sooner                                              `Idle`
`Writing`    all files are there, and the checkpoint is completed                       `Idle`
any          a rank or the store fails; a stop, an error or a generation begins         `Idle`
any          the job has paused to write its live state                                 `Writing`
===========  =========================================================================  ===========

If `checkpoint_every` is a number, a generation begins in `Requested`, since all ranks know its first boundary. With
snapshots on disk nothing is requested. The root votes for a boundary instead, and pauses there (`live_writer`).
`root_stop` has the states of a stop, and `final_state` the last checkpoint of a job that finishes.

Threads
-------
Each field has one writer, so there is no lock.

- The **checkpoint thread** writes all fields of `CheckpointRounds`, its state, its schedule and its catalog.
- The **main thread** writes `ProgramWishes`. Its fields are independent of each other, and each is replaced whole.
- Of the checkpoint thread's fields, the main thread reads only `CheckpointRounds.ballot`, which is immutable. A new one
  is published before a loan is given back, so no vote after a checkpoint rests on the schedule from before it.
- `Gate` belongs to both, and says who writes what.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from taskgraph import trace
from taskgraph._native.epochs.gate import Gate
from taskgraph.config import Config
from taskgraph.core.checkpoints.arrivals import Arrivals, pause_s
from taskgraph.core.checkpoints.catalog import CheckpointCatalog
from taskgraph.core.checkpoints.loan import Loan
from taskgraph.core.checkpoints.root_stop import RootStop
from taskgraph.core.checkpoints.schedule import LIMIT_S, POLL_S, AdvanceNotice, CheckpointSchedule
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name, next_boundary
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import CheckpointFailed, CheckpointWanted, SaveRequested
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END, CommitPoint
from taskgraph.core.protocol.on_disk import longest_interval_s
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.core.protocol.stopping import Amend, Locate, Stop, Stopped, StopRequested, as_it_is, cause_of, epoch_at
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import CheckpointError, CoordinatorError
from taskgraph.ids import Epoch, Generation

log = logging.getLogger(__name__)

_AGAIN_S = 1.0


class Idle(NamedTuple):
    """No round is in progress."""


class Requested(NamedTuple):
    """The ranks keep the snapshots of a future boundary. All know of that by `known_at`, so that it may come."""

    wanted: CheckpointWanted
    known_at: float = math.inf


class Writing(NamedTuple):
    """The ranks write their files.

    Attributes
    ----------
    is_hurried
        Whether this is the checkpoint that `CheckpointRounds.hurry` has asked for.
    loan, own_s
        With snapshots on disk: the state that the root has lent, and how long it has taken to write that.
    """

    files: Arrivals
    since: float
    is_hurried: bool
    loan: Loan | None = None
    own_s: float = 0.0


class Ballot(NamedTuple):
    """When the root votes for a checkpoint on disk: in this generation from `due` on, and never before `earliest`."""

    generation: Generation = -1
    due: float = math.inf
    earliest: float = -math.inf


@dataclass(slots=True)
class ProgramWishes:
    """All that the main thread tells the rounds.

    Attributes
    ----------
    ask_end
        Ends a job that stops early.
    on_written, on_failed
        Called with each complete checkpoint, its cost in seconds and its size; and with why one was given up.
    amend
        Has the last word on the ending of a stop.
    boundary
        A boundary that the program wants written.
    is_on_disk
        Whether the snapshots of the job are on disk.
    """

    ask_end: Callable[[Ending], object] = lambda ending: None
    on_written: Callable[[Name, float, int], None] = lambda name, cost_s, nbytes: None
    on_failed: Callable[[str], None] = lambda why: None
    amend: Amend = as_it_is
    boundary: Epoch | None = None
    is_on_disk: bool = False


@dataclass(slots=True)
class _Term:
    """What the root knows of one generation.

    Attributes
    ----------
    saved_at
        When its last checkpoint was complete, or else when it began.
    requested
        The boundaries of all its rounds.
    save
        The request of a rank whose error is about to end the job.
    early_failure
        A rank's failure that has arrived before its round: on disk, the ranks write without a request.
    """

    decision: Decision
    saved_at: float
    requested: set[Epoch]
    save: SaveRequested | None = None
    early_failure: CheckpointFailed | None = None


def first_wanted(decision: Decision, config: Config) -> CheckpointWanted | None:
    """Return the first checkpoint of a generation, if all ranks know it without a request; else None."""
    if config.checkpoint_every == "auto":
        return None
    boundary = next_boundary(decision.boundary, 0, config.checkpoint_every)
    return CheckpointWanted(boundary, decision.generation)


class CheckpointRounds:
    """Runs the rounds of checkpoints. Every rank has one, but only the root enters a generation with it.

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
        # Never replaced.
        self._config, self._run, self._coordinator, self._clock = config, run, coordinator, clock
        self.catalog, self.progress, self.gate, self.locate = catalog, progress, gate, locate
        self.schedule, self._notice = CheckpointSchedule(config, clock), AdvanceNotice()

        # Written by the main thread, and read by both.
        self.wishes = ProgramWishes()

        # Written by the checkpoint thread, and read by both.
        self.ballot = Ballot()

        # Only for the checkpoint thread.
        self._state: Idle | Requested | Writing = Idle()
        self._term: _Term  # from the first `enter` on
        self._stopping: RootStop | None = None
        self._is_hurried = False
        self._served: Epoch | None = None  # the last of `wishes.boundary` that was acted on
        self._unannounced: etcd_keys.CheckpointComplete | None = None  # etcd was away

    # ---- for any thread ----

    def vote(self, boundary: Epoch, generation: Generation) -> Vote:
        """Return the vote on a checkpoint on disk of the boundary that the root has just reached."""
        ballot, now, every = self.ballot, self._clock(), self._config.checkpoint_every
        if now < ballot.earliest:
            return Vote.TOO_SOON
        is_wanted = self.gate.is_shut or self.gate.is_paused or boundary == self.wishes.boundary
        is_due = generation == ballot.generation and now >= ballot.due
        return Vote.NEEDED if is_wanted or is_due or (every != "auto" and boundary % every == 0) else Vote.LATER

    def report(self, failed: CheckpointFailed) -> None:
        """Tell all ranks that a checkpoint is not written. Any rank may call this."""
        try:
            self._write(etcd_keys.fail_checkpoint(failed))
        except CoordinatorError as error:
            log.debug("the failure of a checkpoint was not reported: %s", error)

    def _write(self, write: etcd_keys.Write) -> bool:
        return self._coordinator.write(write.entries, absent=write.absent)

    # ---- the state: from here on, all is for the checkpoint thread ----

    @property
    def busy(self) -> Name | None:
        """The checkpoint of the current round."""
        match self._state:
            case Requested(wanted):
                return Name(wanted.boundary, self._run, wanted.generation)
            case Writing(files):
                return files.name
        return None

    def may_have_files(self, name: Name) -> bool:
        """Return False if no round can have left files in a checkpoint."""
        return name.generation != self.ballot.generation or name.boundary in self._term.requested

    @property
    def _is_ending(self) -> bool:
        return self._stopping is not None or self._term.save is not None

    def _become(self, state: Idle | Requested | Writing, *, is_complete: bool = False) -> None:
        """Change the state. A main thread that has paused for the old one goes on."""
        old, self._state = self._state, state
        self._publish_ballot()
        if isinstance(old, Writing) and old.loan is not None:
            old.loan.give_back(is_complete=is_complete)

    def _publish_ballot(self) -> None:
        config, schedule = self._config, self.schedule
        due = schedule.due if config.checkpoint_every == "auto" or self._is_hurried else math.inf
        if config.max_lost_s is not None and not schedule.failures:
            due = min(due, self._term.saved_at + longest_interval_s(config.max_lost_s, schedule.cost_s or 0.0))
        self.ballot = Ballot(self._term.decision.generation, due, schedule.due if schedule.failures else -math.inf)

    # ---- events ----

    def enter(self, decision: Decision) -> None:
        """Begin the rounds of a generation, unless it is the current one."""
        if decision.generation == self.ballot.generation:
            return
        first = None if self.wishes.is_on_disk else first_wanted(decision, self._config)
        self._term = _Term(decision, self._clock(), set() if first is None else {first.boundary})
        if self.wishes.is_on_disk and decision.checkpoint is not None:  # an earlier root may have written it
            self.catalog.resumes_from(decision.checkpoint)
        self.schedule.begin()
        self._become(Idle() if first is None else Requested(first))
        if self._stopping is not None:
            self._begin_stop(self._stopping.stop)
            return
        self.gate.open()
        if self._is_hurried:
            self.hurry()

    def hurry(self) -> None:
        """Write a checkpoint of the next boundary, whatever the schedule says."""
        if self._is_ending:
            return
        self._is_hurried, self.schedule.due = True, 0.0
        if isinstance(self._state, Writing):  # it has an older state than was asked for, so another round follows
            self._state = self._state._replace(is_hurried=False)
        else:  # a requested boundary may be far ahead
            self._become(Idle())

    def on_report(self, report: CheckpointFailed | StopRequested | SaveRequested) -> None:
        """Handle the report of a rank that it could not write its files, or that it wants to end the job."""
        if isinstance(report, CheckpointFailed):
            self._failed(report)
        elif isinstance(report, SaveRequested):
            if report.generation == self._term.decision.generation and report != self._term.save:
                self._term.save = report
                self._shut_gate()
        elif self._stopping is None:
            log.info("rank=%d was asked to stop the job: %s", report.rank, cause_of(report))
            config = self._config
            self._begin_stop(Stop(report, self._clock(), config.stop_timeout_s, self.locate, self._amend, config.needs))
        elif (ending := self._stopping.stop.hear(report, self._clock(), self.catalog.newest)) is not None:
            self.wishes.ask_end(ending)

    def _amend(self, stopped: Stopped) -> Stopped:
        return self.wishes.amend(stopped)  # a signal may come before the program has set it

    def _begin_stop(self, stop: Stop) -> None:
        decision, ask_end = self._term.decision, self.wishes.ask_end
        self._stopping = RootStop(stop, decision, self.gate, self._coordinator, ask_end, self._clock())
        self._shut_gate()

    def _shut_gate(self) -> None:
        """Stop the main thread, and drop the current round. The next one writes the last boundary."""
        self.gate.shut()
        self.schedule.due = 0.0
        if not (isinstance(self._state, Writing) and self._state.loan):  # else the job can stop where it has paused
            self._become(Idle())

    def _failed(self, failed: CheckpointFailed) -> None:
        if self.busy != Name(failed.boundary, self._run, failed.generation):
            self._term.early_failure = failed
        elif failed.why:
            self._give_up(f"rank {failed.rank}: {failed.why}")
        else:  # the request reached the rank too late, when it had freed the snapshots
            log.info("boundary=%d was requested too late for rank %d", failed.boundary, failed.rank)
            self._notice.lengthen()
            self.schedule.due = 0.0
            self._become(Idle())

    def await_files(self, loan: Loan) -> None:
        """Begin the round of the boundary at which the job has paused. The loan is given back when it ends."""
        self._begin_writing(loan.name, None, loan)
        if self._term.early_failure is not None:
            self._failed(self._term.early_failure)

    def has_written(self) -> None:
        """Note that this rank is done with the files of its loan. The others have about as much to write."""
        if isinstance(self._state, Writing):
            self._state = self._state._replace(own_s=self._clock() - self._state.since)

    def run_once(self, history: History, commit_point: CommitPoint) -> float:
        """Do what is due. Return the number of seconds until the next call is needed."""
        now = self._clock()
        self._notice.measure(self.progress(), now)
        self.gate.is_awaited = False
        if self.schedule.is_last_call(self.progress()):
            self.hurry()
        try:
            self._announce()
            match self._state:
                case Idle():
                    return self._while_idle(commit_point, now)
                case Requested() as state:
                    return self._while_requested(state, history, commit_point, now)
                case Writing() as state:
                    return self._while_writing(state, history, commit_point, now)
        except CoordinatorError as error:
            log.debug("checkpoints are waiting for etcd: %s", error)
            self.gate.open()
        except CheckpointError as error:
            self._give_up(str(error))
        return _AGAIN_S

    # ---- Idle ----

    def _while_idle(self, commit_point: CommitPoint, now: float) -> float:
        if self.wishes.is_on_disk and self._stopping is None:  # make a loop take a boundary once a checkpoint is due
            self.gate.is_awaited = now >= self.ballot.due or self._config.checkpoint_every != "auto"
            return min(max(self.ballot.due - now, POLL_S), _AGAIN_S)
        if (wished := self.wishes.boundary) != self._served and not self.schedule.failures:
            self._served = wished
            if wished is not None and not self._is_ending:
                return self._request(wished)
        if now < self.schedule.due:
            return self.schedule.due - now
        if (save := self._term.save) is not None:
            return self._rest() if self.catalog.has(save.boundary) else self._request(save.boundary, at_once=True)
        if self._stopping is not None:
            last = self._stopping.advance(commit_point, self.catalog.newest, now, is_on_disk=self.wishes.is_on_disk)
            return POLL_S if last is None else self._request(last, at_once=True)
        boundary, epochs = self._next_boundary(), self._config.epochs
        return self._rest() if epochs is not None and boundary >= epochs else self._request(boundary)

    def _next_boundary(self) -> Epoch:
        """Return the next boundary for a checkpoint whose snapshots all ranks can still keep."""
        every, ahead = self._config.checkpoint_every, self._notice.epochs
        if every == "auto" or self._is_hurried:
            return self.gate.reserve(next_boundary(self.progress(), ahead, self._config.snapshot_grid or 1))
        return next_boundary(self.progress(), ahead, every)

    def _request(self, boundary: Epoch, *, at_once: bool = False) -> float:
        self.catalog.store.expect_checkpoint()
        wanted = CheckpointWanted(boundary, self._term.decision.generation, at_once, self.catalog.base())
        self._term.requested.add(boundary)
        if not self._write(etcd_keys.request_checkpoint(wanted)):
            return _AGAIN_S  # the generation is over
        self._become(Requested(wanted, known_at=self._clock() + self._notice.seconds))
        return POLL_S

    def _rest(self) -> float:
        """Begin no further round, since the job is about to end."""
        self.schedule.due = math.inf
        self._become(Idle())
        return _AGAIN_S

    # ---- Requested ----

    def _while_requested(self, state: Requested, history: History, commit_point: CommitPoint, now: float) -> float:
        wanted = state.wanted
        if not wanted.at_once and (commit_point.generation != wanted.generation or commit_point.safe < wanted.boundary):
            self.gate.is_awaited = now >= state.known_at
            return POLL_S
        writing = self._begin_writing(Name(wanted.boundary, self._run, wanted.generation), wanted.base)
        return self._while_writing(writing, history, commit_point, now)

    def _begin_writing(self, name: Name, base: Name | None, loan: Loan | None = None) -> Writing:
        files = Arrivals(self.catalog.store, name, base, self._config.num_tasks)
        self._become(state := Writing(files, self._clock(), self._is_hurried, loan))
        return state

    # ---- Writing ----

    def _while_writing(self, state: Writing, history: History, commit_point: CommitPoint, now: float) -> float:
        files, loan, took_s = state.files, state.loan, now - state.since
        if loan is None and commit_point.end_boundary == files.name.boundary:  # that is left to `final_state`
            return self._rest()
        are_complete = files.are_complete()
        if loan is not None and not loan.is_good():
            raise CheckpointError("the job has stopped waiting for it")
        if are_complete:
            self._complete(state, history)
            return 0.0
        if took_s > LIMIT_S + 3 * state.own_s:
            raise CheckpointError(f"the files of tasks {files.missing()} were not written within {LIMIT_S:.0f} s")
        return pause_s(took_s) if loan is None else pause_s(took_s) / 10  # the whole job is waiting

    def _complete(self, state: Writing, history: History) -> None:
        name, sizes = state.files.name, state.files.sizes
        exit_status = NO_END if state.loan is None else state.loan.exit_status
        self.catalog.is_after_error = self._term.save is not None
        self.catalog.complete(name, history, sizes, base=state.files.base, exit_status=exit_status)
        if state.loan is not None:
            trace.reached("snapshot.listed")

        if self.schedule.failures:
            log.warning("checkpoints are working again: %s is complete", name)
        self.schedule.completed(state.since)
        self._term.saved_at, cost_s = self._clock(), self.schedule.cost_s or 0.0
        self._is_hurried &= not state.is_hurried
        if self._is_ending or self._is_hurried:
            self.schedule.due = 0.0
        log.info("checkpoint=%s bytes=%d ms=%.1f", name, sum(sizes), 1000 * cost_s)

        self._unannounced = etcd_keys.CheckpointComplete(name, exit_status)
        is_announced = False
        try:
            self._announce()
            is_announced = self.catalog.newest == name
        finally:
            self._become(Idle(), is_complete=is_announced)
        if is_announced:
            self.wishes.on_written(name, cost_s, sum(sizes))
        self.catalog.prune(None)

    def _announce(self) -> None:
        if (complete := self._unannounced) is None:
            return
        was_written = self._write(etcd_keys.complete_checkpoint(complete.name, complete.exit_status))
        self._unannounced = None
        if not was_written:  # the next generation has begun without this checkpoint, perhaps from an older boundary
            self.catalog.take_back(complete.name)

    def _give_up(self, why: str) -> None:
        failed, self._is_hurried = self.busy, False
        self.catalog.discard(failed)
        self.wishes.on_failed(why)
        if (save := self._term.save) is not None:  # the rank with the error waits for the outcome
            self._rest()
            self.report(CheckpointFailed(save.boundary, save.generation, self._term.decision.live[0], why))
            return
        if self._stopping is not None:
            self._stopping.stop.has_failed = True
        stops = self._stopping is not None
        if (
            ending := self.schedule.failed(failed and failed.boundary, why, self.catalog.newest, stops=stops)
        ) is not None:
            self.wishes.ask_end(ending)
        self.gate.open()
        self._become(Idle())
