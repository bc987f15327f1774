"""The loop that talks to etcd. It runs in a thread beside the main thread of each rank, and in each keeper.

It never touches MPI or user code. This file calls three others: `job_end` turns changed keys into events and ends the
job, `recovery` handles failures, and `periodic` runs tasks at intervals. One pass of the loop is a plain method, so
tests need neither threads nor sleeps.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future

from taskgraph.core.engine.sidecar import job_end
from taskgraph.core.engine.sidecar.etcd_state import EtcdState, Patience
from taskgraph.core.engine.sidecar.periodic import RETRY_S, PeriodicTask, Schedule
from taskgraph.core.engine.sidecar.recovery import Recovery
from taskgraph.core.etcd.coordinator import Coordinator, KeyEvent, Reachable, Unreachable
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.reasons import Reason
from taskgraph.core.protocol.tombstone import Evidence, RunningCode
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.processes import clock_of_machine
from taskgraph.core.system.rank_status import OVER, RankStatusTable
from taskgraph.errors import RunReplaced, RunWiped, TaskgraphError
from taskgraph.ids import Generation, Host, Rank, SidecarId

log = shared_logger(__name__, among_hosts=False)

POLL_S = 0.5
"""The longest time that the loop waits for events, in seconds. State that sends no event is checked this often."""
JUMP_S = POLL_S + 1.0
"""If the loop has not run for this many seconds, we assume that the process was suspended."""


class Sidecar:
    """Watches etcd for one process, ends the job on request, and reports when the job has ended.

    Parameters
    ----------
    coordinator
        The connection to etcd, which `close` closes. Its operations should time out after about 2 s, and the sidecar
        retries them.
    sidecar_id
        The identity of this sidecar.
    on_end
        Called once, in the thread of the sidecar, with the ending of the job.
    on_failure
        Called after `on_end`, in the same thread, if the job ended because this thread failed. No other code prints
        such a failure.
    rank_status
        The status of the ranks of the host. The abort words are set once the job is over.
    periodic
        The periodic tasks.
    recovery
        Handles failures. With None, they are ignored.
    on_bug
        Called in the sidecar's thread when a bug in taskgraph ends that thread. It must make this process exit, and the
        job then continues without it. With None, such a bug ends the job.
    patience
        When to stop waiting for etcd. With None, the sidecar waits forever.
    clock
        A monotonic clock, in seconds.
    time_of_day
        See `Schedule`. Keepers do not pass it, because they would then all call etcd at the same moment.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        sidecar_id: SidecarId,
        *,
        on_end: Callable[[Ending], None],
        on_failure: Callable[[Ending], None] | None = None,
        rank_status: RankStatusTable | None = None,
        periodic: Sequence[PeriodicTask] = (),
        recovery: Recovery | None = None,
        on_bug: Callable[[Exception], None] | None = None,
        patience: Patience | None = None,
        clock: Callable[[], float] = clock_of_machine,
        time_of_day: Callable[[], float] | None = None,
    ) -> None:
        self._coordinator = coordinator
        self._sidecar_id = sidecar_id
        self._rank_status = rank_status
        self._recovery = recovery
        self._on_bug = on_bug
        self._clock = clock
        self._ran_at = clock()
        self._etcd = EtcdState(patience, rank_status)
        self._end = job_end.JobEnd(coordinator, self._etcd, sidecar_id, on_end, on_failure, rank_status)
        self._schedule = Schedule(periodic, clock, time_of_day)
        self._hosts: frozenset[Host] | None = None
        self._closing = threading.Event()
        self._finishing = threading.Lock()
        self._finished = False
        self._thread: threading.Thread | None = None

    @property
    def hosts(self) -> frozenset[Host] | None:
        """The hosts that hold a lease, as last read from etcd, or None before the first read."""
        return self._hosts

    @property
    def has_etcd(self) -> bool:
        """Whether etcd answered the last request, still has this run, and accepts writes."""
        return self._etcd.usable and not self._etcd.full

    @property
    def tombstones(self) -> Collection[Rank]:
        """The ranks that are known to be dead."""
        return () if self._recovery is None else self._recovery.tombstones

    @property
    def wiped(self) -> bool:
        """Whether etcd has lost this run."""
        return self._etcd.wiped

    @property
    def over(self) -> bool:
        """Whether an ending was delivered."""
        return self._end.over

    # Called by the main thread.

    def start(self) -> None:
        """Start the thread."""
        self._thread = threading.Thread(target=self.run, name="taskgraph-sidecar", daemon=True)
        self._thread.start()

    def ask_end(self, ending: Ending, absent: Collection[str] = ()) -> Future[bool]:
        """Request the end of the job. The request is dropped if the job has ended, or if a key in `absent` exists.

        Returns
        -------
        Future of bool
            True if this ending is the first, False if another one was. Either way, `on_end` is called with the first.
            The sidecar keeps trying until `close`, after which the future raises CoordinatorError.
        """
        answer = self._end.request(ending, absent)
        if self._finished:  # the thread reads no more requests
            self._end.refuse_all()
        self._coordinator.wake()
        return answer

    def close(self, timeout_s: float = 5.0) -> None:
        """Finish the queued requests, end the thread, and close the coordinator. Idempotent."""
        self._closing.set()
        self._coordinator.wake()
        if self._thread is None:
            self._finish()
        elif self._thread is not threading.current_thread():
            self._thread.join(timeout_s)
            if self._thread.is_alive():
                log.warning("%s did not end within %.1f s", self._sidecar_id, timeout_s)
        self._coordinator.close()

    # Called by its own thread.

    def run(self) -> None:
        """Run the loop until `close`. Never raises: a failure of this thread ends the job."""
        try:
            while not self._closing.is_set():
                self.run_once(POLL_S)
        except Exception as error:
            if not self._closing.is_set():  # otherwise `close` has closed the coordinator during a call
                log.exception("%s failed", self._sidecar_id)
                if not self._leave_after_bug(error):
                    self._end.fail(error)
        finally:
            self._finish()

    def _leave_after_bug(self, error: Exception) -> bool:
        """End only this process after a bug in taskgraph. Return False if the job has to end instead.

        The job has to end if the error is one of taskgraph's own, such as a refusal by etcd, or if no live rank would
        remain.
        """
        if self._on_bug is None or isinstance(error, TaskgraphError) or self.over:
            return False
        if self._sidecar_id.rank is not None and self._recovery is not None:
            detail = f"{type(error).__name__}: {error}"
            try:
                if not self._recovery.report_self(
                    self._coordinator, self._sidecar_id.rank, str(self._sidecar_id), detail
                ):
                    return False
            except Exception as unwritten:  # the others will notice the exit of this process anyway
                log.debug("%s cannot report its own failure: %s", self._sidecar_id, unwritten)
        self._on_bug(error)
        return True

    def _note_time(self) -> None:
        """Check whether this process, perhaps with the whole job, was suspended."""
        now = self._clock()
        if now - self._ran_at > JUMP_S and self._recovery is not None:
            log.info("%s did not run for %.1f s", self._sidecar_id, now - self._ran_at)
            self._recovery.after_suspension()
            self._etcd.suspended(now)
        self._ran_at = now

    def run_once(self, timeout_s: float) -> None:
        """Do what is due, then wait up to `timeout_s` seconds for events and process them."""
        try:
            self._note_time()
            self._end.write()
            wait_s = self._schedule.run_once(self._coordinator, self._has_etcd(), timeout_s)
            if self._end.has_requests and not self._etcd.away:
                wait_s = min(wait_s, RETRY_S)
            self._etcd.set_full(self._coordinator.full, self._clock())
            if (ending := self._etcd.give_up(self._clock(), self._failing)) is not None:
                self._end.end_without_etcd(ending)
            if self._etcd.wiped:
                self._closing.wait(wait_s)
                return
            self._process(self._coordinator.events(max(min(wait_s, self._recover()), 0.0)))
            self._recover()
            self._end.write()
        except RunWiped as error:
            self._etcd.lose(str(error))
        except RunReplaced as error:
            self._etcd.wiped = True
            self._end.process(job_end.SidecarFailed(Ending(status=1, message=str(error))))
        if self.over and self._rank_status is not None:
            self._rank_status.abort_all(OVER)  # again: see RankStatusTable.set_abort

    def _process(self, events: Sequence[KeyEvent]) -> None:
        """Process changes in etcd. If they show that the run is gone, recovery ignores them."""
        self._note_time()
        for event in events:
            before, self._hosts = self._hosts, job_end.hosts_after(self._hosts, event)
            if before and self._sidecar_id.host in before and self._sidecar_id.host not in (self._hosts or ()):
                self._schedule.hurry()  # this host was suspended: renew its lease before others report it as silent
            if isinstance(event, Unreachable | Reachable):
                self._note_outage(event)
            for end_event in job_end.decode_event(event, self._sidecar_id.attempt_id):
                self._process_end_event(end_event)
        for event in events:
            if self._recovery is not None and not self._end.joining and not self._etcd.wiped:
                self._recovery.process(event)

    def _note_outage(self, event: Unreachable | Reachable) -> None:
        """Record that etcd stops or starts to answer."""
        self._etcd.set_away(isinstance(event, Unreachable), self._clock())
        if self.over:
            return
        if isinstance(event, Unreachable):
            log.warning(
                "etcd is not responding; the job continues without it: %s", event.why, extra={"subject": "outage"}
            )
        else:
            log.warning("etcd is responding again")

    def _process_end_event(self, event: job_end.EndEvent) -> None:
        if isinstance(event, job_end.RunIsAnothers):
            self._etcd.wiped = not self._end.joining
        self._end.process(event)

    @property
    def _failing(self) -> bool:
        return self._end.has_requests or (self._recovery is not None and self._recovery.pending)

    def _recover(self) -> float:
        """Run the recovery. Return the seconds until it is due again."""
        if self._recovery is None or not self._has_etcd() or self.over:
            return POLL_S
        return self._recovery.run_once(self._coordinator)

    def report_dead(
        self,
        ranks: Iterable[Rank],
        evidence: Evidence,
        detail: str = "",
        died_at: float | None = None,
        working: RunningCode | None = None,
    ) -> None:
        """Report ranks as dead, as in `Recovery.report_dead`, and wake the sidecar. Thread-safe."""
        if self._recovery is not None:
            self._recovery.report_dead(ranks, evidence, detail, died_at, working)
            self._coordinator.wake()

    def ask_move(self, generation: Generation, reason: Reason) -> None:
        """Request a move that ends a generation. Thread-safe."""
        if self._recovery is not None:
            self._recovery.ask_move(generation, reason)
            self._coordinator.wake()

    def _has_etcd(self) -> bool:
        return self._etcd.usable and not self._end.joining

    def _finish(self) -> None:
        """Finish the queued work, once. Nothing here may delay the exit."""
        with self._finishing:
            if self._finished:
                return
            self._finished = True
            try:
                self._end.write()
            except Exception as error:
                log.debug("%s did not finish its work: %s", self._sidecar_id, error)
            self._schedule.finish(self._coordinator, self._has_etcd())
        self._end.refuse_all()
