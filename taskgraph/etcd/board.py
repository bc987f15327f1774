"""Notes that ranks leave for each other in etcd, without ever waiting for it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Mapping

from taskgraph.errors import CoordinatorError
from taskgraph.etcd.coordinator import Coordinator
from taskgraph.ids import Rank
from taskgraph.protocol.etcd_keys import NOTES

log = logging.getLogger(__name__)

_PAUSES_S = (0.0, 0.05, 0.25, 1.0, 5.0, 25.0)
"""How long to wait before each look for an answer. Ranks write their notes at about the same time."""
_CLOSE_S = 1.0


class EtcdBoard:
    """The `Board` of a rank. A note outlives the rank that has written it."""

    def __init__(self, coordinator: Coordinator, rank: Rank) -> None:
        self._coordinator, self._rank = coordinator, rank
        self._answers: dict[str, bytes] = {}
        self._closing = threading.Event()
        self._threads: list[threading.Thread] = []

    def post(self, notes: Mapping[str, bytes], awaited: Collection[str]) -> None:
        """Write notes by subject, and begin to look for those of other ranks on the subjects in `awaited`."""
        thread = threading.Thread(target=self._exchange, args=(notes, awaited), name="taskgraph-board", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def answer(self, subject: str) -> bytes | None:
        """Return the note of another rank on a subject, or None if none has been seen."""
        return self._answers.get(subject)

    def close(self) -> None:
        """Stop looking."""
        self._closing.set()
        for thread in self._threads:
            thread.join(_CLOSE_S)

    def _exchange(self, notes: Mapping[str, bytes], awaited: Collection[str]) -> None:
        try:
            self._coordinator.write({self._key(subject): note for subject, note in notes.items()})
            for pause_s in _PAUSES_S:
                awaited = [subject for subject in awaited if subject not in self._answers]
                if not awaited or self._closing.wait(pause_s):
                    return
                for subject in awaited:
                    self._look_for(subject)
        except CoordinatorError as error:
            log.debug("the notes on %s were not compared: %s", ", ".join(notes), error)

    def _look_for(self, subject: str) -> None:
        for key, note in self._coordinator.read(f"{NOTES}{subject}/").items():
            if key != self._key(subject):
                self._answers[subject] = note

    def _key(self, subject: str) -> str:
        return f"{NOTES}{subject}/{self._rank}"
