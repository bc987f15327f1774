"""The rank of task 0 runs ``main`` in a child, answers its calls from the records, and deals the others out."""

from __future__ import annotations

import logging
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Mapping

from taskgraph.errors import TaskgraphError
from taskgraph.ids import TaskId
from taskgraph.notices import write_lines
from taskgraph.pools.blobs import BlobCache, size_in_transit
from taskgraph.pools.connection import PoolChild, wait_for
from taskgraph.pools.messages import CallKey, CallOutcome, PackedCall, StationOrders, StationReport
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.schedule import CallSchedule
from taskgraph.pools.sources import merge
from taskgraph.system.processes import unbound

log = logging.getLogger(__name__)

_NEXT_MAP_S = 0.01
"""How long the dealer waits for the next map after the last result of one, which saves an epoch."""
_EPOCH_BYTES = 64 << 20
"""An epoch deals no further call after so many bytes, since the dealer needs a copy for each receiver."""


class Dealer:
    """Lives as long as its process, through all rollbacks.

    Attributes
    ----------
    child
        The process of ``main``, while that runs.
    failure
        How ``main`` has failed, if it has.
    """

    def __init__(self, program: PoolProgram, records: RecordedResults, ranks: int) -> None:
        self._program, self._records, self._ranks = program, records, ranks
        self.child: PoolChild | None = None
        self._ending: PoolChild | None = None
        self.failure: CallOutcome | None = None
        self._starts = 0
        self.begin_generation()
        self._forget_calls()
        if not records.result:
            self._start_main()

    def begin_generation(self) -> None:
        """Forget which blobs the ranks have, since the last orders may not have arrived."""
        self._to_ranks = defaultdict[TaskId, BlobCache](lambda: BlobCache(keep=lambda blob: None))

    def _forget_calls(self) -> None:
        self._schedule, self._from_main = CallSchedule(), BlobCache()
        self._open: dict[CallKey, PackedCall] = {}
        self._crashes = Counter[CallKey]()
        self._submitted, self._last_key, self._active_at = 0, b"", time.monotonic()

    def _start_main(self) -> None:
        program, records = self._program, self._records
        records.begin()
        main, settings = program.pack_main()
        with unbound():  # this rank's core already has a child
            self.child = PoolChild(
                "main",
                main.call,
                settings,
                bool(program.initializer),
                program.salt,
                program.generators,
                records.width,
                self._ranks,
            )
        self._starts += 1

    def advance(self) -> None:
        """Hear from ``main``."""
        if (child := self.child) is None:
            return
        for subject, content in child.exchange():
            self._active_at = time.monotonic()
            if subject == "submit":
                self._answer([outcome for call in content if (outcome := self._accept(call))])
            elif subject == "cancel":
                self._open.pop(content, None)
                self._schedule.remove(content)
            else:
                self._end_main(content)
        if child.is_closed:
            self._restart_main(child.end(1.0))

    def deal(self, reports: Mapping[TaskId, StationReport]) -> dict[TaskId, StationOrders]:
        """Return the orders for each rank."""
        answers = []
        for report in reports.values():
            merge(self._records.sources, report.sources)
            answers += [answer for outcome in report.outcomes if (answer := self._settle(outcome))]
        self._answer(answers)
        if answers and not self._open:
            wait_for([self.child], _NEXT_MAP_S)
        self.advance()

        self._schedule.update({rank: report.held for rank, report in reports.items()})
        calls, size = defaultdict[TaskId, list[PackedCall]](list), 0
        for rank, key in self._schedule.deal():
            calls[rank].append(self._to_ranks[rank].strip(self._open[key]))
            size += size_in_transit(calls[rank][-1])
            if size > _EPOCH_BYTES:
                break
        recalls, tick = self._schedule.recalls(), self._schedule.tick(time.monotonic() - self._active_at)
        progress = self._submitted - len(self._open), self._submitted
        return {rank: StationOrders(calls[rank], recalls[rank], tick, progress) for rank in reports}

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

    def _accept(self, call: PackedCall) -> CallOutcome | None:
        """Return the recorded outcome of a new call, or schedule it."""
        call = self._from_main.fill(call)
        self._submitted += 1
        self._last_key = max(self._last_key, call.key)
        if (recorded := self._records.answer(call.key)) is not None:
            return CallOutcome(call.key, "returned", recorded)
        self._open[call.key] = call
        self._schedule.add(call.key)
        return None

    def _settle(self, outcome: CallOutcome) -> CallOutcome | None:
        """Record an outcome. Return what ``main`` should be told, if anything."""
        key, self._active_at = outcome.key, time.monotonic()
        if key not in self._open:
            # It is a duplicate, or was cancelled, or an earlier run of main got further than this one has yet.
            if outcome.kind == "returned" and key > self._last_key:
                self._records.inherited += self._records.add(key, outcome.value)
            return None
        if outcome.kind == "returned":
            self._records.add(key, outcome.value)
        elif outcome.kind == "crashed":
            self._crashes[key] += 1
            cause = f"{outcome.text} in attempt {self._crashes[key]} of {self._program.attempts}"
            if self._crashes[key] < self._program.attempts:
                log.warning("a call %s; retrying it", cause)
                return None
            outcome = outcome._replace(text=cause)
        del self._open[key]
        self._schedule.remove(key, outcome.seconds or None)
        return outcome

    def _answer(self, outcomes: list[CallOutcome]) -> None:
        if outcomes and self.child is not None:
            self.child.send(outcomes)

    def _end_main(self, outcome: CallOutcome) -> None:
        self._ending, self.child = self.child, None
        if outcome.kind == "returned":
            self._records.result = outcome.value
        else:
            self.failure = outcome
        while self._open:
            self._schedule.remove(self._open.popitem()[0])

    def _restart_main(self, cause: str) -> None:
        cause += f" in attempt {self._starts} of {self._program.attempts}"
        if self._starts >= self._program.attempts:
            self._end_main(CallOutcome(b"", "crashed", text=cause))
            return
        log.warning("main %s; restarting it", cause)
        self._forget_calls()
        self._start_main()
