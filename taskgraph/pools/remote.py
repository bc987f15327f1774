"""The executor in the process of ``main``.

One thread receives the dealer's messages, and another completes futures. The second runs the user's callbacks, which
may block or cancel calls, whereas the dealer's answer to a cancellation must always get through.
"""

from __future__ import annotations

import os
import threading
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.pools import messages
from taskgraph.pools.blobs import BlobCache, size_in_transit
from taskgraph.pools.calls import Submission
from taskgraph.pools.connection import MessageSocket
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.futures import CallFuture
from taskgraph.pools.host_blobs import HostBlobs
from taskgraph.pools.settings import ChildSettings

_MOST_CALLS, _MOST_BYTES = 1 << 16, 256 << 20
"""A map waits while more than this is unfinished, as long as every rank has enough to do."""


class _Open(NamedTuple):
    """An unfinished call. Its submission keeps the files of its blobs in existence."""

    future: CallFuture
    submission: Submission
    size: int


def _start_thread(loop: Callable[[], None], name: str) -> threading.Thread:
    def run() -> None:
        try:
            loop()
        except BaseException:  # such as SystemExit from a callback. Without this thread, main would wait forever
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


class RemoteExecutor(PoolExecutor):
    """Gets calls computed by the ranks."""

    def __init__(
        self,
        dealer: MessageSocket[messages.FromMain, messages.ToMain],
        setup: messages.MainSetup,
        host: HostBlobs,
        settings: ChildSettings,
    ) -> None:
        super().__init__(setup.executor, keep=self._keep, settings=partial(settings.of_call, self._keep, setup.needed))
        self._dealer, self._ranks, self._host = dealer, setup.ranks, host
        self._blobs = BlobCache()
        self._open: dict[messages.CallKey, _Open] = {}
        self._size = 0
        self._has_ended = False
        self._changed = threading.Condition()
        self._answers = deque[SimpleQueue[list[messages.CallKey]]]()
        self._to_complete = SimpleQueue[messages.CallsEnded | messages.CancelCalls]()
        self._completer = _start_thread(self._complete_all, "taskgraph-futures")
        _start_thread(self._receive, "taskgraph-pool")

    def _start(self, submissions: Sequence[Submission]) -> list[CallFuture]:
        """Send calls."""
        futures, calls = [CallFuture(self, submission.call.key) for submission in submissions], []
        with self._changed:
            for future, submission in zip(futures, submissions, strict=True):
                size = self._blobs.size_of_new_files(submission.call)
                calls.append(call := self._blobs.strip(submission.call))
                size += size_in_transit(call)
                self._open[call.key] = _Open(future, submission, size)
                self._size += size
            self._dealer.send(self._announce(submissions, calls))
        return futures

    def _cancel(self, futures: list[CallFuture], *, even_if_running: bool = False) -> None:
        """Cancel those calls that have not started. With `even_if_running`, drop the outcomes of the others."""
        super()._cancel(futures)
        keys = [future._key for future in futures if not future.done() and (even_if_running or not future._has_started)]
        if not even_if_running:
            self._withdraw(messages.CancelCalls(keys, even_if_running))
            for future in futures:  # the outcome of one that was not cancelled may still be on its way
                future._has_started = True
        elif keys:  # the garbage collector may close a map in any thread at any time, so this must not wait or send
            self._to_complete.put(messages.CancelCalls(keys, even_if_running))

    def _wait_for_room(self) -> None:
        """Wait while the unfinished calls take much memory."""

        def has_room() -> bool:
            return len(self._open) < 2 * self._ranks or (len(self._open) < _MOST_CALLS and self._size < _MOST_BYTES)

        if threading.current_thread() is not self._completer:  # a future's callback would wait for itself
            with self._changed:
                self._changed.wait_for(has_room)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls, perhaps cancel those that are not running, and perhaps wait for the rest.

        It does not wait for the calls that ``main`` has tried to cancel earlier. A search abandons its slow calls in
        that way, and they may never end.
        """
        super().shutdown()
        wanted = [entry.future for entry in self._open.copy().values() if entry.future._is_wanted]
        if cancel_futures:
            self._cancel(wanted)
        if wait:
            with self._changed:
                for future in wanted:
                    while future._key in self._open and (cancel_futures or future._is_wanted):
                        self._changed.wait()

    def join(self) -> None:
        """Wait for all calls, except those that ``main`` has tried to cancel."""
        with self._changed:
            self._changed.wait_for(lambda: not any(entry.future._is_wanted for entry in self._open.values()))

    def _end(self, message: messages.MainEnded) -> None:
        """Send the last message."""
        with self._changed:
            self._has_ended = True
            self._dealer.send(message)

    def _keep(self, digest: int, content: Any) -> Any:
        return self._blobs.get(digest) or self._host.keep(digest, content)

    def _withdraw(self, request: messages.CancelCalls) -> None:
        answer = SimpleQueue[list[messages.CallKey]]()
        with self._changed:
            self._changed.notify_all()
            if not request.keys or self._has_ended:
                return
            self._answers.append(answer)
            self._dealer.send(request)
        keys = answer.get()  # this process dies with the dealer
        for key in keys:
            self._open[key].future._confirm_cancel()
        self._close(keys)

    def _receive(self) -> None:
        while arrived := self._dealer.receive():
            for message in arrived:
                match message:
                    case messages.CallsStarted(keys):
                        for key in keys:
                            self._open[key].future._has_started = True
                    case messages.CallsCancelled(keys):
                        self._answers.popleft().put(keys)
                    case messages.CallsEnded():
                        self._to_complete.put(message)

    def _complete_all(self) -> None:
        while True:
            message = self._to_complete.get()
            if isinstance(message, messages.CancelCalls):
                self._withdraw(message)
            else:
                self._finish(message)

    def _finish(self, message: messages.CallsEnded) -> None:
        for outcome in message.outcomes:
            future, submission, _ = self._open[outcome.key]
            self._complete(future, outcome, submission)
        self._close([outcome.key for outcome in message.outcomes])

    def _close(self, keys: list[messages.CallKey]) -> None:
        with self._changed:
            for key in keys:
                self._size -= self._open.pop(key).size
            self._changed.notify_all()
