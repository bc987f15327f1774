"""Connect a rank's main thread with its sidecar.

The worker never talks to etcd itself. It calls the `Control` interface, which also tells it whether etcd is reachable
(`has_etcd`). `RankControl` implements that interface under MPI. It passes decisions and the end of the job to the
worker, and passes the worker's errors and progress to the sidecar and the observer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import replace

from taskgraph.config import Config
from taskgraph.core.engine.worker.control import NAP_S, Control
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.protocol.reasons import Reason, ReplayRun
from taskgraph.core.protocol.rollback import End, GoBack, SaveAndRecord, Verdict, first_error
from taskgraph.core.protocol.tombstone import Evidence
from taskgraph.core.rank.admission import Admission
from taskgraph.core.rank.background import BackgroundThreads
from taskgraph.core.rank.end_requests import EndRequests
from taskgraph.core.rank.exit import exit_now
from taskgraph.core.rank.observer import Observer
from taskgraph.core.rank.triage import Triage
from taskgraph.core.record.activity import counts_as
from taskgraph.errors import GraphError
from taskgraph.ids import Epoch, Generation, Rank, TaskId

log = logging.getLogger(__name__)

SERVE_EVERY_S = 0.002
"""How often an idle rank polls for messages while it waits for a decision, in seconds.

It sleeps in between, because other ranks may need its CPU.
"""


class RankControl(Control):
    """The `Control` of a rank under MPI.

    Parameters
    ----------
    on_resumed
        Called when this rank has restored its state in a generation.
    """

    def __init__(
        self,
        rank: Rank,
        config: Config,
        background: BackgroundThreads,
        observer: Observer,
        *,
        admission: Admission,
        triage: Triage,
        end: EndRequests,
        on_resumed: Callable[[Decision], None],
    ) -> None:
        self._rank = rank
        self._config = config
        self._background = background
        self._observer = observer
        self._admission = admission
        self._triage = triage
        self.end_requests = end
        self._on_resumed = on_resumed
        self._interrupted_at: JobPosition | None = None
        self._asked_move_in: Generation | None = None
        self.discards_epoch, self.gate = False, admission.gate

        # These methods may be called in every step. Binding them directly saves the cost of a forwarding call.
        self.begins = admission.begins  # type: ignore[method-assign]
        self.needs_boundary = admission.needs_boundary  # type: ignore[method-assign]
        self.unwritten_checkpoint = background.unwritten_checkpoint  # type: ignore[method-assign]

    @property
    def _reports_to_user(self) -> bool:
        """Whether this rank reports the job's progress to the user.

        The rank of task 0 does so. The root is unsuitable, because it may be a spare rank that runs no task, and so
        does not know the current step.
        """
        return self._admission.decision.layout.primary(0) == self._rank

    @counts_as("recovering")
    def next_decision(self, after: Generation, serve: Callable[[], bool]) -> tuple[Decision, History]:
        """Wait for the decision of a generation above `after`. Call `serve` repeatedly meanwhile."""
        self._interrupted_at = self._interrupted_at or self._observer.position(max(self._epochs - 1, 0))
        listener, links = self._background.listener, self._background.links
        while True:
            decided = listener.ending_or_decision(after, 0.0 if serve() else SERVE_EVERY_S)
            if isinstance(decided, Ending):
                raise self.end_requests.ended(decided)
            if decided is not None:
                break

        def is_outdated() -> bool:
            return listener.ending_or_decision(decided[0].generation, 0.0 if serve() else NAP_S) is not None

        if links is not None:
            links.adopt(decided[0], is_outdated)
        return decided

    def restoring(self, decision: Decision) -> None:
        """Record that this rank begins to build the tasks that it takes over."""
        # This rank may have requested a replay recording and set a deadline for it. If a death or another move was
        # decided instead, that deadline no longer applies.
        if decision.recording is None:
            self.end_requests.cancel_deadline()
        elif decision.layout.primary(decision.recording.task) == self._rank:
            self._set_replay_deadline(decision.recording)
        self._background.restoring(decision)

    def resumed(self, decision: Decision) -> None:
        """Record that this rank has restored its state. One rank prints what was lost and where the job resumes."""
        self._admission.resumed(decision)
        self._background.adopted(decision)
        self._on_resumed(decision)
        if not decision.is_first:
            recovered = self._background.timeline.resumed(decision, self._background.listener.decided_at, time.time())
            was, now = self._interrupted_at, self._observer.position(decision.boundary)
            repeated = 0 if was is None else was.earlier + was.done - now.earlier - now.done
            recovered, self._interrupted_at = replace(recovered, repeated=max(repeated, 0)), None
            if self._reports_to_user:
                self._observer.recovered(recovered)
            self._background.recovered(recovered)

    @property
    def has_etcd(self) -> bool:
        """Whether etcd is reachable, so that a request for a new generation can be answered."""
        return self._background.sidecar.has_etcd

    def ending_of(self, error: BaseException, task: TaskId | None, epoch: Epoch | None) -> Ending | None:
        """Return the `Ending` with which `error` would end the job, or None if the error is to be ignored."""
        ending = self._triage.ending_of(error, task, epoch)
        # A `GraphError` may name a task on another rank. Attribute the error to the rank that runs that task.
        if ending is not None and ending.task is not None and isinstance(error, GraphError):
            return replace(ending, rank=self._admission.decision.layout.primary(ending.task))
        return ending

    def carry_out(self, verdict: Verdict, generation: Generation) -> None:
        """Carry out the verdict on an error: roll back, record a replay, or end the job."""
        match verdict:
            case GoBack(reason):
                self.ask_move(generation, reason)
            case SaveAndRecord():
                recording = verdict.reason(self._background.save_before_error(verdict.ending, generation))
                self.ask_move(generation, recording)
                self._set_replay_deadline(recording)
            case End(ending, saves):
                saved = self._background.save_before_error(ending, generation) if saves else ""
                self.end_requests.fail(ending.with_note(saved), generation)

    def _set_replay_deadline(self, recording: ReplayRun) -> None:
        """Set a deadline that ends the job with the original error if recording the replay takes too long."""
        timeout_s = self._config.replay_timeout_s
        late = first_error(recording, f"the replay was not finished within replay_timeout_s={timeout_s:g}")
        self.end_requests.set_deadline(timeout_s, late)

    def discard_epoch(self) -> None:
        """Keep the current epoch from being committed. Called in a signal handler."""
        self.discards_epoch = True

    def hold_epochs(self, seconds: float) -> None:
        """Keep new epochs from beginning for `seconds`."""
        self._admission.hold(seconds)

    def conclude(self, generation: Generation, status: int) -> None:
        """Write the status of a finished job."""
        self.end_requests.conclude(generation, status)

    @property
    def _epochs(self) -> Epoch:
        """The number of epochs that the job has finished. Valid once this rank has finished the last epoch."""
        reached = self._background.reached()
        return 0 if reached is None else reached[0] + 1

    @property
    def last_position(self) -> JobPosition:
        """The final position of the job. Valid once this rank has finished the last epoch."""
        return self._observer.position(self._epochs)

    def ask_move(self, generation: Generation, reason: Reason) -> None:
        """Request a move, which replaces `generation` with a new generation although no rank has died."""
        self._asked_move_in = generation
        self._background.sidecar.ask_move(generation, reason)

    def has_asked_move(self, generation: Generation) -> bool:
        """Return True if this rank has requested a move that replaces `generation`."""
        return self._asked_move_in == generation

    def free_memory(self, *, is_shared: bool) -> int:
        """Return how many more bytes this rank may use.

        If `is_shared` is true, all ranks of the machine need the same amount, so the free memory is divided among them.
        """
        return super().free_memory(is_shared=is_shared) // (self._background.ranks_here if is_shared else 1)

    def publish(self, footprint: Footprint, generation: Generation) -> None:
        """Publish the sizes of the tasks and the memory of the hosts, for the sidecar that decides the next layout."""
        self._background.publish(footprint, generation)

    def announce_disk(self, text: str) -> None:
        """Tell the user why the job keeps its snapshots on disk, unless an earlier attempt has already done so."""
        self._background.announce_disk(text)

    def beat(self) -> None:
        """Note that some rank has finished an epoch."""
        self._background.account.beat()

    def writing(self) -> None:
        """Report activity during a long write of a snapshot to disk, so that it is not mistaken for a hang."""
        self._background.account.beat()
        self._background.stall.excuse()

    def advise(self, text: str) -> None:
        """Tell the user how the job could be faster."""
        self._observer.advise(text)

    def finishing(self) -> None:
        """Show the final progress and release the terminal, so that the tasks can use it."""
        if self._reports_to_user:
            self._observer.progress(self._epochs)
        self._observer.close()
        self._background.finishing()

    def fenced(self, by: Rank) -> None:
        """Exit at once, because rank `by` has rejected a message: its newer generation excludes this rank.

        While etcd is unreachable, such a rejection is how a rank learns that it was declared dead.
        """
        log.warning("this rank is exiting: rank %d reports that the job has moved on without it", by)
        exit_now(0)

    def left(self) -> None:
        """Show, on one rank, a summary of the failures that the job has survived."""
        if self._reports_to_user:
            position = self.last_position
            if (ledger := self._background.account.close(position)).failures:
                self._observer.survived(ledger, position)

    def lost(self, rank: Rank) -> None:
        """Report `rank` as dead, because MPI has detected its failure."""
        self._background.sidecar.report_dead([rank], Evidence.PEER)
