"""Notes that ranks leave for each other in etcd. A thread writes and reads them, so no epoch waits for etcd."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import NOTES
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Rank

log = logging.getLogger(__name__)

_WAIT_S = 2.0
_MAX_KEYS, _MAX_BYTES = 100, 1 << 20
"""The size of one transaction. By default, etcd accepts 128 operations and 1.5 MiB."""


class EtcdBoard:
    """The `Board` of a rank. A note outlives the rank that has written it.

    Parameters
    ----------
    attempt, job
        The attempt, if the job has a supervisor, and the job's name. etcd forgets an attempt, so the ranks that see the
        supervisor's directory leave copies of their notes there.
    """

    def __init__(self, coordinator: Coordinator, rank: Rank, attempt: SupervisedAttempt | None, job: str) -> None:
        self._coordinator, self._rank, self._attempt, self._job = coordinator, rank, attempt, job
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

    def before_relaunch(self, subject: str) -> list[bytes]:
        """Return the notes of the latest earlier attempt that has left any on a subject."""
        for number in reversed(range(0 if self._attempt is None else self._attempt.number)):
            with suppress(OSError):
                pattern = self._copy(number, subject, "*")
                if notes := [path.read_bytes() for path in pattern.parent.glob(pattern.name)]:
                    return notes
        return []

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
        if self._attempt is not None:
            with suppress(OSError):  # the directory is on another machine
                for subject, note in notes.items():
                    path = self._copy(self._attempt.number, subject, str(self._rank))
                    draft = path.with_suffix(".draft")
                    draft.write_bytes(note)
                    draft.replace(path)
        self._coordinator.write({self._key(subject): note for subject, note in notes.items()})

    def _read(self, subject: str) -> None:
        notes = self._coordinator.read(f"{NOTES}{subject}/")
        self._answers[subject] = [note for key, note in notes.items() if key != self._key(subject)]

    def _key(self, subject: str) -> str:
        return f"{NOTES}{subject}/{self._rank}"

    def _copy(self, number: int, subject: str, rank: str) -> Path:
        assert self._attempt is not None
        return self._attempt.directory / f".board.{self._job}.{self._attempt.job}.{number}.{subject}.{rank}.note"
