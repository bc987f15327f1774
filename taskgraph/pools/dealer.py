"""The rank of task 0 runs ``main`` in a child, answers its calls from the records, and deals the others out."""

from __future__ import annotations

import logging
import sys
import time
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence

from taskgraph.errors import TaskgraphError
from taskgraph.ids import TaskId
from taskgraph.notices import write_lines
from taskgraph.pools import messages
from taskgraph.pools.blobs import BlobCache, size_in_transit
from taskgraph.pools.bookkeeper import Bookkeeper
from taskgraph.pools.connection import PoolChild, wait_for
from taskgraph.pools.host_blobs import BlobCopies, HostBlobs, files_of
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.schedule import CallSchedule

log = logging.getLogger(__name__)

_NEXT_MAP_S = 0.01
"""How long the dealer waits for the next map after the last result of one, which saves an epoch."""
_EPOCH_BYTES = 64 << 20
"""The bytes after which an epoch deals no further call, since the dealer needs a copy for each receiver."""
_NEXT_CANCEL_S = 0.05
"""How long the dealer expects further cancellations after it has recalled the queues for one, in seconds."""
_FREE_INTERRUPTIONS = 3
"""Further interruptions of a call count as crashes, since the call may be signaling itself."""


class Dealer:
    """Lives as long as its process, through all rollbacks.

    Attributes
    ----------
    child
        The process of ``main``, while that runs.
    failure
        How ``main`` has failed, if it has.
    """

    def __init__(
        self, program: PoolProgram, books: Bookkeeper, blobs: HostBlobs, ranks: int, emptied: Sequence[str]
    ) -> None:
        self._program, self._books, self._blobs, self._ranks = program, books, blobs, ranks
        self.child: PoolChild[messages.ToMain, messages.FromMain] | None = None
        self._ending: PoolChild[messages.ToMain, messages.FromMain] | None = None
        self.failure: messages.CallOutcome | None = None
        self._starts = 0
        self.begin_generation()
        self._forget_calls()
        if not books.records.result:
            self._start_main(emptied)

    def begin_generation(self) -> None:
        """Forget which blobs the ranks have, since the last orders may not have arrived."""
        self._to_ranks = defaultdict[TaskId, BlobCache](lambda: BlobCache(keep=lambda blob: None))
        self._copies = BlobCopies(self._blobs)

    def _forget_calls(self) -> None:
        self._schedule, self._from_main = CallSchedule(), BlobCache()
        self._open: dict[messages.CallKey, messages.PackedCall] = {}
        self._started: set[messages.CallKey] = set()
        self._cancels, self._cancelled_at = deque[messages.CancelCalls](), 0.0
        self._crashes, self._interruptions = Counter[messages.CallKey](), Counter[messages.CallKey]()
        self._submitted, self._last_key, self._active_at = 0, b"", time.monotonic()

    def _start_main(self, emptied: Sequence[str] = ()) -> None:
        self._blobs.remove_orphans()
        setup = self._program.setup_of_main(self._blobs, self._ranks, self._books.begin(emptied))
        self._files_of_main = files_of(setup.call) + files_of(setup.script)  # they exist as long as these objects
        self.child = PoolChild(setup)
        self._starts += 1

    def advance(self) -> None:
        """Hear from ``main``."""
        if (child := self.child) is None:
            return
        for message in child.exchange():
            self._active_at = time.monotonic()
            match message:
                case messages.SubmitCalls():
                    self._books.note_submission(message)
                    self._answer([outcome for call in message.calls if (outcome := self._accept(call))])
                case messages.CancelCalls():
                    self._cancels.append(message)
                    self._cancel()
                case messages.MainEnded(outcome, causes):
                    self._books.forget_failures(causes)
                    self._end_main(outcome)
        if child.is_closed:
            self._restart_main(child.end(1.0))

    def deal(self, reports: Mapping[TaskId, messages.StationReport]) -> dict[TaskId, messages.StationOrders]:
        """Return the orders for each rank."""
        answers = []
        for report in reports.values():
            self._books.note_sources(report.sources)
            answers += [answer for outcome in report.outcomes if (answer := self._settle(outcome))]
        self._answer(answers)
        if answers and not self._open:
            wait_for([self.child], _NEXT_MAP_S)
        self.advance()

        self._schedule.update({rank: report.held for rank, report in reports.items()})
        self._note_started()
        self._cancel()
        if not self._cancels and time.monotonic() > self._cancelled_at + _NEXT_CANCEL_S:
            self._schedule.queues_ahead = True
        calls, copies = self._assign(reports)
        self._note_started()
        now = time.monotonic()
        recalls, tick = self._schedule.recalls(), self._schedule.tick(now, now - self._active_at)
        progress, seed = (self._submitted - len(self._open), self._submitted), self._books.seeds.job
        return {
            rank: messages.StationOrders(calls[rank], recalls[rank], copies[rank], tick, progress, seed)
            for rank in reports
        }

    def _assign(
        self, reports: Mapping[TaskId, messages.StationReport]
    ) -> tuple[dict[TaskId, list[messages.PackedCall]], dict[TaskId, dict[str, bytes | None]]]:
        """Return the `calls` and the `copies` of each rank's orders."""
        calls, size = defaultdict[TaskId, list[messages.PackedCall]](list), 0
        copies = defaultdict[TaskId, dict[str, bytes | None]](dict)
        for rank, name in self._copies.expired():
            copies[rank][name] = None
        for rank, key in self._schedule.deal():
            call = self._to_ranks[rank].strip(self._open[key])
            calls[rank].append(call)
            size += size_in_transit(call)
            if call.blobs and reports[rank].host != reports[0].host:
                needed = self._copies.needed(call, reports[rank].host, rank)
                copies[rank].update(needed)
                size += sum(map(len, needed.values()))
            if size > _EPOCH_BYTES:
                break
        return calls, copies

    def _cancel(self) -> None:
        """Answer requests in order, as far as each of their calls is known to have started or not."""
        while self._cancels and self.child is not None:
            keys, even_if_running = self._cancels[0]
            keys = [key for key in keys if key in self._open and (even_if_running or key not in self._started)]
            if not even_if_running and not all(map(self._schedule.is_waiting, keys)):
                self._schedule.queues_ahead = False
                return
            for key in keys:
                self._remove(key)
            self._cancels.popleft()
            self._cancelled_at = time.monotonic()
            self.child.send(messages.CallsCancelled(keys))

    def _note_started(self) -> None:
        if (keys := self._schedule.running() - self._started) and self.child is not None:
            self._started |= keys
            self._books.note_start(max(keys))
            self.child.send(messages.CallsStarted(list(keys)))

    def raise_failure(self) -> None:
        """End the job with the failure of ``main``."""
        assert self.failure is not None
        if self.failure.kind == "crashed":
            raise TaskgraphError(f"main {self.failure.text}")
        write_lines(sys.stderr, self.failure.text.splitlines())
        raise TaskgraphError("main raised the exception above")

    def close(self) -> None:
        """End the process of ``main``. If that has returned, it may first close its files."""
        if self.child is not None:
            self.child.end()
        if self._ending is not None:
            self._ending.end(10.0)

    def _accept(self, call: messages.PackedCall) -> messages.CallOutcome | None:
        """Return the recorded outcome of a new call, or schedule it."""
        call = self._from_main.fill(call)
        self._submitted += 1
        self._last_key = max(self._last_key, call.key)
        if (recorded := self._books.answer(call)) is not None:
            return recorded
        self._open[call.key] = call
        self._schedule.add(call.key)
        return None

    def _settle(self, outcome: messages.CallOutcome) -> messages.CallOutcome | None:
        """Record an outcome. Return what ``main`` should be told, if anything."""
        key, self._active_at = outcome.key, time.monotonic()
        if key not in self._open:
            # It is a duplicate, or was cancelled, or an earlier run of main got further than this one has yet.
            if key > self._last_key:
                self._books.inherit(outcome)
            return None
        if outcome.kind == "interrupted":
            self._interruptions[key] += 1
            if self._interruptions[key] <= _FREE_INTERRUPTIONS:
                return None
        if outcome.kind in ("crashed", "interrupted"):
            self._crashes[key] += 1
            cause = f"{outcome.text} in attempt {self._crashes[key]} of {self._program.attempts}"
            if self._crashes[key] < self._program.attempts:
                log.warning("a call %s; retrying it", cause)
                return None
            outcome = outcome._replace(kind="crashed", text=cause)
        self._books.note_outcome(outcome)
        self._remove(key, outcome.seconds or None)
        return outcome

    def _remove(self, key: messages.CallKey, seconds: float | None = None) -> None:
        del self._open[key]
        self._started.discard(key)
        self._schedule.remove(key, seconds)

    def _answer(self, outcomes: list[messages.CallOutcome]) -> None:
        if outcomes and self.child is not None:
            self.child.send(messages.CallsEnded(outcomes))

    def _end_main(self, outcome: messages.CallOutcome) -> None:
        self._ending, self.child = self.child, None
        if outcome.kind == "returned":
            self._books.records.result = outcome.value
        else:
            self.failure = outcome
        for key in list(self._open):
            self._remove(key)

    def _restart_main(self, cause: str) -> None:
        cause += f" in attempt {self._starts} of {self._program.attempts}"
        if self._starts >= self._program.attempts:
            self._end_main(messages.CallOutcome(b"", "crashed", text=cause))
            return
        log.warning("main %s; restarting it", cause)
        self._forget_calls()
        self._start_main()
