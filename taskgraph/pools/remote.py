"""The executor in the process of ``main``. It sends calls to the dealer, and a thread receives their outcomes."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from taskgraph.pools.blobs import size_in_transit
from taskgraph.pools.calls import Submission
from taskgraph.pools.connection import MessageSocket
from taskgraph.pools.executor import PoolExecutor, complete
from taskgraph.pools.messages import CallKey, CallOutcome
from taskgraph.pools.settings import SettingsOfCalls

_MOST_CALLS, _MOST_BYTES = 1 << 16, 256 << 20
"""A map waits while more than this is unfinished, as long as every rank has enough to do."""


class _Open(NamedTuple):
    future: Future[Any]
    name: str
    classes: list[type]
    size: int


class RemoteExecutor(PoolExecutor):
    """Gets calls computed by so many ranks."""

    def __init__(self, dealer: MessageSocket, salt: bytes, ranks: int, settings: SettingsOfCalls) -> None:
        super().__init__(salt, settings.compare)
        self._dealer, self._ranks = dealer, ranks
        self._open: dict[CallKey, _Open] = {}
        self._unfinished = self._size = 0
        self._changed = threading.Condition()
        self._receiver = threading.Thread(target=self._receive, name="taskgraph-pool", daemon=True)
        self._receiver.start()

    def start(self, submissions: Sequence[Submission]) -> list[Future[Any]]:
        """Send calls."""
        futures, calls = [Future[Any]() for _ in submissions], []
        with self._changed:
            for future, (call, name, classes) in zip(futures, submissions, strict=True):
                calls.append(self._blobs.strip(call))
                self._open[call.key] = entry = _Open(future, name, classes, size_in_transit(calls[-1]))
                self._size += entry.size
                future.add_done_callback(partial(self._withdraw_if_cancelled, call.key))
            self.submitted += len(calls)
            self._unfinished += len(calls)
            self.tell("submit", calls)
        return futures

    def tell(self, subject: str, content: object) -> None:
        """Send a message to the dealer."""
        with self._changed:
            self._dealer.send((subject, content))

    def wait_for_room(self) -> None:
        """Wait while the unfinished calls take much memory."""

        def has_room() -> bool:
            return self._unfinished < 2 * self._ranks or (self._unfinished < _MOST_CALLS and self._size < _MOST_BYTES)

        if threading.current_thread() is not self._receiver:  # a future's callback would wait for itself
            with self._changed:
                self._changed.wait_for(has_room)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls, and wait for the others or cancel them."""
        super().shutdown()
        if cancel_futures:
            for entry in self._open.copy().values():
                entry.future.cancel()
        if wait:
            with self._changed:
                self._changed.wait_for(lambda: not self._unfinished)

    def _withdraw_if_cancelled(self, key: CallKey, future: Future[Any]) -> None:
        if future.cancelled():
            self.tell("cancel", key)
            self._finish(CallOutcome(key, "crashed"))

    def _receive(self) -> None:
        while messages := self._dealer.receive():
            for outcomes in messages:
                for outcome in outcomes:
                    self._finish(outcome)

    def _finish(self, outcome: CallOutcome) -> None:
        if (entry := self._open.pop(outcome.key, None)) is None:
            return
        if entry.future.set_running_or_notify_cancel():
            complete(entry.future, outcome, entry.name, entry.classes)
        with self._changed:
            self._unfinished -= 1
            self._size -= entry.size
            self._changed.notify_all()
