"""A rank's queue of calls, and the child that runs them. Neither belongs to a task, so a rollback leaves them alone."""

from __future__ import annotations

import math
import time
from collections import deque

from taskgraph.ids import Epoch
from taskgraph.pools.blobs import BlobCache
from taskgraph.pools.connection import PoolChild
from taskgraph.pools.messages import CallKey, CallOutcome, PackedCall, SourceDigests, StationOrders, StationReport
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.sources import merge


class Station:
    """Passes one call at a time to its child, so it always knows which call has crashed."""

    def __init__(self, program: PoolProgram) -> None:
        self._program = program
        self.child: PoolChild | None = None
        self._from_dealer, self._to_child = BlobCache(), BlobCache()
        self._queue = deque[PackedCall]()
        self._running: CallKey | None = None
        self._deadline = math.inf
        self._unreported: list[CallOutcome] = []
        self._unsaved = deque[tuple[Epoch, CallOutcome]]()
        self._sources: SourceDigests = {}
        self._has_new_sources = self._has_served = False

    @property
    def is_idle(self) -> bool:
        """Whether no call is running."""
        return self._running is None

    def begin_generation(self) -> None:
        """Start over with the dealer, which may be a new one, or may have missed the last messages."""
        self._queue.clear()
        self._from_dealer = BlobCache()
        self._unreported += [outcome for _, outcome in self._unsaved]
        self._unsaved.clear()
        self._has_new_sources = True
        self._started_child()

    def report(self, epoch: Epoch) -> StationReport:
        """Return the news. The outcomes are kept until a safe snapshot has them."""
        outcomes, self._unreported = self._unreported, []
        self._unsaved += [(epoch, outcome) for outcome in outcomes if outcome.kind != "crashed"]
        sources = self._sources if self._has_new_sources else {}
        self._has_new_sources = False
        held = [] if self._running is None else [self._running, *(call.key for call in self._queue)]
        return StationReport(held, outcomes, sources)

    def committed(self, epoch: Epoch) -> None:
        """Forget the outcomes that can no longer be lost."""
        while self._unsaved and self._unsaved[0][0] <= epoch:
            self._unsaved.popleft()

    def obey(self, orders: StationOrders) -> None:
        """Change the queue."""
        if recalled := set(orders.recalled):
            self._queue = deque(call for call in self._queue if call.key not in recalled)
        self._queue += map(self._from_dealer.fill, orders.calls)
        self.advance()

    def advance(self) -> None:
        """Hear from the child, and start the next call if it is free."""
        if self.child is not None:
            self._listen(self.child)
        if self._running is None and self._queue:
            call, child = self._queue.popleft(), self._started_child()
            self._running, self._has_served = call.key, True
            child.send(self._to_child.strip(call))

    def close(self) -> None:
        """End the child. An idle one may first close the files that its calls have left open."""
        if self.child is not None:
            self.child.end(2.0 if self.is_idle and self._has_served else 0.0)

    def _started_child(self) -> PoolChild:
        if self.child is None:
            program = self._program
            self.child = PoolChild("calls", program.seed, program.initializer, program.call_timeout_s is not None)
            self._to_child = BlobCache()
        return self.child

    def _listen(self, child: PoolChild) -> None:
        for message in child.exchange():
            if message is None:  # the call has begun
                self._deadline = time.monotonic() + (self._program.call_timeout_s or math.inf)
                continue
            outcome, sources = message
            merge(self._sources, sources)
            self._has_new_sources |= bool(sources)
            self._finish(outcome)
        if child.is_closed:
            self._lose_child(child.end(1.0))
        elif time.monotonic() > self._deadline:
            child.end()
            self._lose_child(f"exceeded call_timeout_s={self._program.call_timeout_s:g}")

    def _lose_child(self, cause: str) -> None:
        self.child = None
        if self._running is not None:
            self._finish(CallOutcome(self._running, "crashed", text=cause))

    def _finish(self, outcome: CallOutcome) -> None:
        self._unreported.append(outcome)
        self._running, self._deadline = None, math.inf
