"""A rank's queue of calls, and the child that runs them. Neither belongs to a task, so a rollback leaves them alone."""

from __future__ import annotations

import math
import time
from collections import deque

from taskgraph.ids import Epoch
from taskgraph.pools import messages
from taskgraph.pools.blobs import BlobCache
from taskgraph.pools.connection import PoolChild
from taskgraph.pools.host_blobs import HostBlobs
from taskgraph.pools.program import PoolProgram

_EXIT_S = 2.0
"""How long an idle worker may take to close the files that its calls have left open."""
_BATCH_S, _MOST_IN_BATCH = 0.02, 64
_SHORT_CALL_S, _SMALL_RESULT = 0.001, 1 << 10
"""Such calls go to the worker in batches, and their outcomes fit into the socket while the rank sleeps."""


class Station:
    """Passes calls to its worker, which reports each outcome at once. So it always knows which call has crashed.

    Waking the rank would cost more than a short call does, so those go in batches. A long call must not hold up the
    rest of its batch, which therefore expires. The worker reads the clock after it has sent an outcome, and the station
    before it receives. Once the station has seen the expiry, the calls behind the running one will never start.

    `StationReport` describes `host` and `emptied`.
    """

    def __init__(self, program: PoolProgram, blobs: HostBlobs, host: int, emptied: list[str]) -> None:
        self._program, self._blobs, self._host, self._emptied = program, blobs, host, emptied
        self.child: PoolChild[messages.CallBatch, messages.FromWorker] | None = None
        self._from_dealer, self._to_child = BlobCache(), BlobCache()
        self._queue = deque[messages.PackedCall]()
        self._early: set[messages.CallKey] = set()
        """The calls of the last orders whose files another rank of this host may still be writing."""
        self._sent = deque[messages.PackedCall]()
        """The running call, and the rest of its batch."""
        self._expires: float | None = None
        """Set until a batch of several calls has ended."""
        self._durations = deque([math.inf], maxlen=4)
        self._deadline = math.inf
        self._served = 0
        self._setup: messages.WorkerSetup | None = None
        self._seed: int | None = None
        self._unreported: list[messages.CallOutcome] = []
        self._unsaved = deque[tuple[Epoch, messages.CallOutcome]]()
        self._sources: set[tuple[str, str]] = set()
        self._has_new_sources = self._is_dismissed = False

    @property
    def is_idle(self) -> bool:
        """Whether no call is running."""
        return not self._sent and self._expires is None

    @property
    def nap_s(self) -> float:
        """For how long the worker is likely to need no attention, in the whole milliseconds that `poll` takes."""
        if len(self._sent) < 2 or self.child is None or self.child.unsent:
            return 0.0
        seconds = min(self._durations)
        return math.floor(1000 * seconds * len(self._sent)) / 1000 if seconds < _SHORT_CALL_S else 0.0

    def begin_generation(self) -> None:
        """Start over with the dealer, which may be a new one, or may have missed the last messages."""
        self._queue.clear()
        self._from_dealer = BlobCache()
        self._blobs.remove_copies()
        self._blobs.remove_orphans()
        self._unreported += [outcome for _, outcome in self._unsaved]
        self._unsaved.clear()
        self._has_new_sources = True
        self._started_child()

    def report(self, epoch: Epoch) -> messages.StationReport:
        """Return the news. The outcomes are kept until a safe snapshot has them."""
        outcomes, self._unreported = self._unreported, []
        emptied, self._emptied = self._emptied, []
        self._unsaved += [(epoch, outcome) for outcome in outcomes if outcome.kind in ("returned", "raised")]
        sources = list(self._sources) if self._has_new_sources else []
        self._has_new_sources = False
        held = [call.key for call in (*self._sent, *self._queue)]
        return messages.StationReport(self._host, held, outcomes, sources, emptied)

    def committed(self, epoch: Epoch) -> None:
        """Forget the outcomes that can no longer be lost."""
        while self._unsaved and self._unsaved[0][0] <= epoch:
            self._unsaved.popleft()

    def obey(self, orders: messages.StationOrders) -> None:
        """Change the queue."""
        if self._seed is None and self.child is not None:
            self.child.send(messages.JobSeed(orders.seed))
        self._seed = orders.seed
        if recalled := set(orders.recalled):
            self._queue = deque(call for call in self._queue if call.key not in recalled)
        self._blobs.update_copies(orders.copies)
        calls = list(map(self._from_dealer.fill, orders.calls))
        self._early = {call.key for call in calls if call.blobs and not self._blobs.has_all(call)}
        self._queue += calls
        self.advance()

    def advance(self) -> None:
        """Hear from the child, and start the next call if it is free."""
        if self.child is not None:
            self._listen(self.child)
        if self.is_idle and not self._is_dismissed and self._queue and self._queue[0].key not in self._early:
            self._send_batch(self._started_child())

    def close(self) -> None:
        """End the child."""
        if self.child is not None:
            self.child.end(_EXIT_S if self.is_idle and self._served else 0.0)

    def _started_child(self) -> PoolChild[messages.CallBatch, messages.FromWorker]:
        if self.child is None:
            self._setup = self._setup or self._program.setup_of_worker(self._blobs)
            self.child, self._to_child, self._served = PoolChild(self._setup), BlobCache(), 0
            if self._seed is not None:
                self.child.send(messages.JobSeed(self._seed))
        return self.child

    def _send_batch(self, child: PoolChild[messages.CallBatch, messages.FromWorker]) -> None:
        seconds, most = min(self._durations), self._program.max_tasks_per_child
        count = min(_MOST_IN_BATCH, int(_BATCH_S / 2 / seconds)) if seconds < _SHORT_CALL_S and not self._early else 1
        count = min(count, len(self._queue), count if most is None else most - self._served)
        self._sent += [self._queue.popleft() for _ in range(count)]
        expires = time.monotonic() + _BATCH_S
        self._expires = expires if count > 1 else None
        child.send(messages.CallBatch(list(map(self._to_child.strip, self._sent)), expires))

    def _take_back(self, keep: int) -> None:
        while len(self._sent) > keep:
            self._queue.appendleft(self._sent.pop())

    def _listen(self, child: PoolChild[messages.CallBatch, messages.FromWorker]) -> None:
        has_expired = len(self._sent) > 1 and time.monotonic() > (self._expires or 0.0)
        arrived = child.exchange()
        while has_expired and (more := child.exchange()):
            arrived += more
        for message in arrived:
            self._hear(child, message)
        if has_expired:
            self._take_back(keep=1)
        if child.is_closed:
            self._lose_child(child.end(1.0))
        elif time.monotonic() > self._deadline:
            child.end()
            self._lose_child(f"exceeded call_timeout_s={self._program.call_timeout_s or 0:g}")

    def _hear(self, child: PoolChild[messages.CallBatch, messages.FromWorker], message: messages.FromWorker) -> None:
        match message:
            case messages.CallOutcome():
                self._finish(message)
                self._served += 1
                is_small = message.kind == "returned" and len(message.value) < _SMALL_RESULT
                self._durations.append(max(message.seconds, 1e-6) if is_small else math.inf)
                if self._served == self._program.max_tasks_per_child or message.kind == "interrupted":
                    child.dismiss()
                    self._is_dismissed, self._deadline = True, time.monotonic() + _EXIT_S
            case messages.BatchEnded():
                self._take_back(keep=0)
                self._expires = None
            case messages.CallBegan():
                self._deadline = time.monotonic() + (self._program.call_timeout_s or math.inf)
            case messages.NewSources(sources):
                self._sources.update(sources.items())
                self._has_new_sources = True

    def _lose_child(self, cause: str) -> None:
        self.child, self._is_dismissed, self._deadline = None, False, math.inf
        self._expires = None
        self._take_back(keep=1)
        if self._sent:
            self._finish(messages.CallOutcome(self._sent[0].key, "crashed", text=cause))

    def _finish(self, outcome: messages.CallOutcome) -> None:
        self._unreported.append(outcome)
        self._sent.popleft()
        self._deadline = math.inf
