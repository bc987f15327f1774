"""Notes that ranks leave for each other in etcd. A thread writes and reads them, so no epoch waits for etcd."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Mapping
from functools import partial
from queue import SimpleQueue

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import NOTES
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Rank

log = logging.getLogger(__name__)

_WAIT_S = 2.0
_MAX_KEYS, _MAX_BYTES = 100, 1 << 20
"""The size of one transaction. By default, etcd accepts 128 operations and 1.5 MiB."""


class EtcdBoard:
    """The `Board` of a rank. A note outlives the rank that has written it."""

    def __init__(self, coordinator: Coordinator, rank: Rank) -> None:
        self._coordinator, self._rank = coordinator, rank
        self._answers: dict[str, list[bytes]] = {}
        self._requests = SimpleQueue[Callable[[], None] | None]()
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def post(self, notes: Mapping[str, bytes]) -> None:
        """Begin to write notes by subject. Each replaces this rank's earlier note on that subject."""
        batch: dict[str, bytes] = {}
        for subject, note in notes.items():
            if batch and (len(batch) == _MAX_KEYS or sum(map(len, batch.values())) + len(note) > _MAX_BYTES):
                self._request(partial(self._write, batch))
                batch = {}
            batch[subject] = note
        if batch:
            self._request(partial(self._write, batch))

    def fetch(self, subjects: Collection[str]) -> None:
        """Begin to read the notes of other ranks, after all earlier requests."""
        for subject in subjects:
            self._request(partial(self._read, subject))

    def wait(self) -> None:
        """Wait until all requests are done, but only briefly if etcd does not answer."""
        if self._thread is not None:
            done = threading.Event()
            self._request(done.set)
            done.wait(_WAIT_S)

    def answers(self, subject: str) -> list[bytes] | None:
        """Return the notes that `fetch` has read, once. None: they have not arrived."""
        return self._answers.pop(subject, None)

    def close(self) -> None:
        """Drop the remaining requests."""
        self._is_closed = True
        self._requests.put(None)
        if self._thread is not None:
            self._thread.join(_WAIT_S)

    def _request(self, request: Callable[[], None]) -> None:
        self._requests.put(request)
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name="taskgraph-board", daemon=True)
            self._thread.start()

    def _serve(self) -> None:
        while (request := self._requests.get()) is not None and not self._is_closed:
            try:
                request()
            except CoordinatorError as error:
                log.debug("notes were not exchanged with the other ranks: %s", error)

    def _write(self, notes: Mapping[str, bytes]) -> None:
        self._coordinator.write({self._key(subject): note for subject, note in notes.items()})

    def _read(self, subject: str) -> None:
        notes = self._coordinator.read(f"{NOTES}{subject}/")
        self._answers[subject] = [note for key, note in notes.items() if key != self._key(subject)]

    def _key(self, subject: str) -> str:
        return f"{NOTES}{subject}/{self._rank}"
