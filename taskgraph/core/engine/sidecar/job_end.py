"""The end of a job: one sidecar writes it to etcd, and each sidecar delivers it to its process.

1. A job ends once. A sidecar delivers the first ending that it reads, and no other.
2. A keeper may start before its run has claimed the name of the job. Until then it only waits for the key ``run``
   to name its run (JOINING).
3. Neither an outage of etcd nor the loss of its data ends a job.
"""

from __future__ import annotations

import logging
import traceback
from collections import deque
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from dataclasses import field
from enum import Enum, auto
from typing import TypeAlias

from taskgraph.core.engine.sidecar.etcd_state import WIPED, EtcdState
from taskgraph.core.etcd.coordinator import Coordinator, Deleted, KeyEvent, Put, Resync
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import STATUS
from taskgraph.core.system.rank_status import OVER, RankStatusTable
from taskgraph.data_classes import dataclass
from taskgraph.errors import CoordinatorError, CoordinatorUnreachable, RunWiped
from taskgraph.ids import Host, SidecarId

log = logging.getLogger(__name__)


class EndState(Enum):
    """The state of a sidecar."""

    JOINING = auto()
    """The key ``run`` does not name our run yet."""
    RUNNING = auto()
    OVER = auto()
    """An ending was delivered."""


@dataclass(frozen=True, slots=True)
class RunIsOurs:
    """The key ``run`` names our run."""


@dataclass(frozen=True, slots=True)
class RunIsAbsent:
    """There is no key ``run``."""


@dataclass(frozen=True, slots=True)
class RunIsAnothers:
    """The key ``run`` names another run."""

    attempt_id: str

    @property
    def ending(self) -> Ending:
        """The ending of a running job whose name another run has taken."""
        return Ending(status=1, message=f"another run of this job has taken over its name (run {self.attempt_id})")


@dataclass(frozen=True, slots=True)
class StatusSeen:
    """The key ``status`` has a value."""

    ending: Ending


@dataclass(frozen=True, slots=True)
class EndRequested:
    """Code in this process requests this end of the job."""

    ending: Ending


@dataclass(frozen=True, slots=True)
class SidecarFailed:
    """The sidecar itself cannot go on."""

    ending: Ending


EndEvent: TypeAlias = RunIsOurs | RunIsAbsent | RunIsAnothers | StatusSeen | EndRequested | SidecarFailed


class EndAction(Enum):
    """What a sidecar has to do in response to an event. Any data that it needs is in the event."""

    WRITE_STATUS = auto()
    """Create the key ``status`` unless it exists, then process its value as `StatusSeen`."""
    DELIVER = auto()
    """Pass the ending to this process, then set the abort words of the host's ranks."""
    REFUSE = auto()
    """Reject a request to end the job, because another ending came first."""
    LOSE_ETCD = auto()
    """Continue without etcd: a job without failures does not need it."""


def first_state(sidecar_id: SidecarId) -> EndState:
    """Return the first state of a sidecar.

    Ranks start after their run has claimed the name; a keeper may start before.
    """
    return EndState.JOINING if sidecar_id.rank is None else EndState.RUNNING


def step(state: EndState, event: EndEvent) -> tuple[EndState, EndAction | None]:
    """Process one event. Return the new state, and what to do."""
    match state, event:
        case EndState.OVER, EndRequested():
            return EndState.OVER, EndAction.REFUSE
        case EndState.OVER, _:
            return EndState.OVER, None
        case _, SidecarFailed():
            return EndState.OVER, EndAction.DELIVER
        case _, EndRequested():
            return state, EndAction.WRITE_STATUS
        case _, RunIsOurs():
            return EndState.RUNNING, None
        case EndState.RUNNING, RunIsAnothers() | StatusSeen():
            return EndState.OVER, EndAction.DELIVER
        case EndState.RUNNING, RunIsAbsent():
            return EndState.RUNNING, EndAction.LOSE_ETCD
    return EndState.JOINING, None  # these keys belong to an earlier run


def failure(sidecar_id: SidecarId, error: Exception) -> Ending:
    """Return the ending of a job that fails because of an exception in a sidecar."""
    what = f"{sidecar_id} failed: {type(error).__name__}: {error}"
    return Ending(status=1, message=what, details="".join(traceback.format_exception(error)), rank=sidecar_id.rank)


def decode_event(event: KeyEvent, attempt_id: str) -> Iterator[EndEvent]:
    """Translate a change in etcd into events for a sidecar of the attempt `attempt_id`. Most changes yield none."""
    match event:
        case Resync(entries):
            yield _run_event(entries.get(etcd_keys.RUN), attempt_id)
            if etcd_keys.STATUS in entries:
                yield StatusSeen(decode_ending(entries[etcd_keys.STATUS]))
        case Put(etcd_keys.RUN, value):
            yield _run_event(value, attempt_id)
        case Deleted(etcd_keys.RUN):
            yield RunIsAbsent()
        case Put(etcd_keys.STATUS, value):
            yield StatusSeen(decode_ending(value))


def hosts_after(hosts: frozenset[Host] | None, event: KeyEvent) -> frozenset[Host] | None:
    """Return the hosts that hold a lease after a change in etcd, or None if they are not known yet."""
    match event:
        case Resync(entries):
            return frozenset(host for key in entries if (host := etcd_keys.host_of(key)) is not None)
        case Put(key) if (host := etcd_keys.host_of(key)) is not None:
            return (hosts or frozenset()) | {host}
        case Deleted(key) if (host := etcd_keys.host_of(key)) is not None:
            return (hosts or frozenset()) - {host}
    return hosts


def decode_ending(value: bytes) -> Ending:
    """Decode the value of the key ``status``. A value that cannot be decoded is a failure of the job."""
    try:
        return Ending.decode(value)
    except ValueError as error:
        return Ending(status=1, message=f"the job's status in etcd cannot be read: {error}")


def _run_event(value: bytes | None, attempt_id: str) -> EndEvent:
    if value is None:
        return RunIsAbsent()
    owner = value.decode(errors="replace")
    return RunIsOurs() if owner == attempt_id else RunIsAnothers(owner)


@dataclass(slots=True, eq=False)
class _EndRequest:
    """A request to end the job, and its answer.

    Attributes
    ----------
    ending
        The ending to write.
    absent
        Keys that must not exist; if one does, the request is dropped.
    answer
        True if this ending was the first, False if another was.
    tried
        Whether a write was started. If etcd did not answer, the write may still have been executed.
    """

    ending: Ending
    absent: tuple[str, ...] = ()
    answer: Future[bool] = field(default_factory=Future)
    tried: bool = False

    def call_if_first(self, callback: Callable[[Ending], None]) -> None:
        """Call `callback` with the ending if it was the first, in the thread that receives the answer."""

        def answered(answer: Future[bool]) -> None:
            if answer.exception() is None and answer.result():
                callback(self.ending)

        self.answer.add_done_callback(answered)

    def answer_after(self, delivered: Ending | None) -> None:
        """Answer the request after the job has ended.

        If etcd never acknowledged our write, but the delivered ending is ours, then the write did succeed.
        """
        if not self.answer.done():
            self.answer.set_result(self.tried and delivered == self.ending)


class JobEnd:
    """Writes this process's requests to end the job, and delivers the first ending exactly once.

    Parameters
    ----------
    coordinator, etcd
        The connection to etcd, and its state.
    on_end, on_failure, rank_status
        As for `Sidecar`.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        etcd: EtcdState,
        sidecar_id: SidecarId,
        on_end: Callable[[Ending], None],
        on_failure: Callable[[Ending], None] | None,
        rank_status: RankStatusTable | None,
    ) -> None:
        self._coordinator = coordinator
        self._etcd = etcd
        self._sidecar_id = sidecar_id
        self._on_end = on_end
        self._on_failure = on_failure
        self._rank_status = rank_status
        self._state = first_state(sidecar_id)
        self._requests: deque[_EndRequest] = deque()
        self._delivered: Ending | None = None

    @property
    def over(self) -> bool:
        """Whether an ending was delivered."""
        return self._state is EndState.OVER

    @property
    def joining(self) -> bool:
        """Whether this run has not claimed the name of the job yet."""
        return self._state is EndState.JOINING

    @property
    def has_requests(self) -> bool:
        """Whether a request for an end has not been written yet."""
        return bool(self._requests)

    def request(self, ending: Ending, absent: Collection[str]) -> Future[bool]:
        """Queue a request to end the job. The future is True if this ending was the first. Thread-safe."""
        request = _EndRequest(ending, absent=tuple(absent))
        self._requests.append(request)
        return request.answer

    def refuse_all(self) -> None:
        """Answer all queued requests, because no thread will write them any more."""
        while self._requests:
            request = self._requests.popleft()
            if self._delivered is not None:
                request.answer_after(self._delivered)
            else:
                error = CoordinatorError("the sidecar was closed before etcd accepted the end of the job")
                request.answer.set_exception(error)

    def write(self) -> None:
        """Write the queued requests while etcd answers."""
        while self._requests and (self.over or not self._etcd.away):
            request = self._requests[0]
            try:
                if self._etcd.wiped and not self.over:
                    raise RunWiped(WIPED)
                self.process(EndRequested(request.ending), request)
            except CoordinatorUnreachable as error:
                log.debug("retrying to record the end of the job: %s", error)
                return
            except RunWiped as error:
                self._etcd.lose(str(error))
                request.answer.set_exception(error)
            self._requests.popleft()

    def process(self, event: EndEvent, request: _EndRequest | None = None) -> None:
        """Process an event. If the coordinator raises an exception, the state has not changed."""
        self._state, action = step(self._state, event)
        match action, event:
            case EndAction.WRITE_STATUS, _:
                assert request is not None
                self._write_status(request)
            case EndAction.DELIVER, StatusSeen() | SidecarFailed() | RunIsAnothers():
                self._deliver(event.ending)
            case EndAction.REFUSE, _:
                assert request is not None
                request.answer_after(self._delivered)
            case EndAction.LOSE_ETCD, _:
                self._etcd.lose(WIPED)

    def _deliver(self, ending: Ending) -> None:
        self._delivered = ending
        log.info("the job is over: status %d %s", ending.status, ending.describe())
        self._on_end(ending)
        if self._rank_status is not None:  # last, so that a rank that sees its abort word also finds the ending
            self._rank_status.abort_all(OVER)

    def end_without_etcd(self, ending: Ending) -> None:
        """End the job on this host only. If a request is still waiting for etcd, its ending replaces `ending`."""
        if self._requests:
            ending, self._requests[0].tried = self._requests[0].ending, True
        self.process(SidecarFailed(ending))

    def fail(self, error: Exception) -> None:
        """End the job because this sidecar failed. Write the ending to etcd if that still works."""
        request = self._own_request(error)
        try:
            if not self.over:
                self._write_status(request)
        except Exception as unwritten:
            log.debug("the failure of %s cannot be written to etcd: %s", self._sidecar_id, unwritten)
        try:
            self.process(SidecarFailed(request.ending))
        except Exception:
            log.exception("%s cannot deliver the end of the job", self._sidecar_id)
        request.tried = True  # even if etcd has not received it, this process ends with it
        request.answer_after(self._delivered)

    def _own_request(self, error: Exception) -> _EndRequest:
        """Return a request to end the job because of an exception in this thread.

        `on_failure` is called if this ending turns out to be the first.
        """
        request = _EndRequest(failure(self._sidecar_id, error))
        if self._on_failure is not None:
            request.call_if_first(self._on_failure)
        return request

    def _write_status(self, request: _EndRequest) -> None:
        write = etcd_keys.end_job(request.ending, request.absent)
        value = write.entries[STATUS]
        tried, request.tried = request.tried, True
        won = self._coordinator.write(write.entries, absent=write.absent)
        stored = value if won else self._coordinator.read(STATUS).get(STATUS)
        self.process(RunIsOurs())  # otherwise etcd would have refused the write
        if stored is not None:
            self.process(StatusSeen(decode_ending(stored)))
        request.answer.set_result(won or (tried and stored == value))
