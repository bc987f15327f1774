"""Compare the steps that are repeated after a failure with their first run.

A snapshot may miss state that taskgraph cannot see, such as a random number generator inside a compiled library. The
repeated steps then compute different values. To detect this, a task keeps a *transcript*: checksums of the first values
that it sends and receives after each boundary. If its process survives a failure, the task compares the repeated steps
with the transcript.

Rule 1: only the first difference counts, because all later ones may follow from it.

Rule 2: receiving a different value ends the comparison without a warning, because the cause lies outside this task.
With `ANY_SOURCE`, values may simply arrive in a different order.

Rule 3: if a received value contains objects that the checksum does not cover, rule 2 cannot be checked. The transcript
ends there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np

from taskgraph._native.messaging.comm import Placeholder
from taskgraph._native.messaging.mailbox import TaskMessage
from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.state.adapter import adapter_of
from taskgraph.state.digest import checksum
from taskgraph.state.excerpts import some_of

MOST_ENTRIES = 32
"""The maximum length of a transcript. It is short, because `comm` bypasses its fast path while one is open."""
MOST_PARTS = 64
"""At most this many parts of a value, such as arrays and nested containers, enter its checksum."""
MOST_ELEMENTS = 1024
"""About this many elements of a long array or container enter the checksum."""

Variables = Mapping[str, object]
"""A checksum of each variable of a loop, by name."""

_PRINTED = frozenset({type(None), bool, int, float, complex, np.bool_})
_THE_REST = object()
"""Stands for the items of a long container that are left out of the checksum."""
_PADDED = "VgG"
"""The dtype characters of structures and long doubles, whose elements may contain padding with arbitrary bytes."""


class TranscriptEvent(Enum):
    """What a task does."""

    SEND = auto()
    RECEIVE = auto()
    STEP = auto()
    """The task reaches the start of a step."""


class TranscriptEntry(NamedTuple):
    """An event, and the checksum of its value."""

    event: TranscriptEvent
    checksum: int = 0


class Transcript:
    """What one task has done since a boundary. After `rewind`, events are compared with those of the first run.

    `send`, `receive` and `step` return None, or a phrase for a warning, such as "sends a different value".

    Attributes
    ----------
    is_open
        Whether the transcript still accepts events.
    names
        The variables in which `step` has last found a difference.
    """

    def __init__(self) -> None:
        self._entries: list[TranscriptEntry] = []
        self._at = 0
        self._variables: dict[int, Variables] = {}
        self.is_open = True
        self.names: list[str] = []

    @property
    def has_more(self) -> bool:
        """Whether events of the first run are still to be compared."""
        return self.is_open and self._at < len(self._entries)

    def rewind(self) -> None:
        """Return to the first entry, so that the following events are compared with the recorded ones."""
        self._at, self.is_open = 0, True

    def send(self, value: object) -> str | None:
        """Note a value that the task sends."""
        return self._note(TranscriptEntry(TranscriptEvent.SEND, sample(value)[0]))

    def receive(self, value: object) -> str | None:
        """Note a value that the task has received."""
        number, is_whole = sample(value)
        difference = self._note(TranscriptEntry(TranscriptEvent.RECEIVE, number))
        self.is_open = self.is_open and is_whole
        return difference

    def step(self, variables: Callable[[], Variables]) -> str | None:
        """Note the start of a step. If `stop_before_step` recorded the variables at this point, compare them."""
        difference = self._note(TranscriptEntry(TranscriptEvent.STEP))
        before = self._variables.pop(self._at, None)
        names = self.names = differing(before, variables(), only_common=True) if before else []
        if not names:
            return difference
        self._end_here()
        return f"has a different value in {listed(names)}"

    def stop_before_step(self, variables: Callable[[], Variables]) -> None:
        """Note the variables of a task that a failure has stopped at the start of a step."""
        if self.is_open and self._at:
            self._variables[self._at] = variables()

    def _note(self, entry: TranscriptEntry) -> str | None:
        """Append an entry, or compare it with the entry that the first run recorded at this position."""
        if self._at == len(self._entries):
            self._entries.append(entry)
        first = self._entries[self._at]
        if first == entry:
            self._at += 1
            self.is_open = self._at < MOST_ENTRIES
            return None
        self._end_here()
        if first.event is not entry.event:
            return "makes different calls to comm"
        return "sends a different value" if entry.event is TranscriptEvent.SEND else None

    def _end_here(self) -> None:
        """Close the transcript, and discard the first run's later entries, which no longer apply to this run."""
        del self._entries[self._at :]
        self._variables.clear()
        self.is_open = False


def sample(value: object) -> tuple[int, bool]:
    """Return a checksum of a sample of the numbers, text and arrays in a value, and whether it covers all parts.

    A part is not covered if it has an unknown type, or if there are more than `MOST_PARTS`. No method of the program's
    own classes is called, since it might have side effects.
    """
    found: list[object] = []
    parts: list[Any] = [value]
    is_whole = True
    for part in islice(parts, MOST_PARTS):
        if type(part) is np.ndarray and not part.dtype.hasobject and part.dtype.char not in _PADDED:
            found += part.shape, checksum(some_of(part, MOST_ELEMENTS))
        elif type(part) in _PRINTED or isinstance(part, np.number):
            found.append(part)
        elif type(part) in (str, bytes):
            found += len(part), part[:MOST_ELEMENTS]
        elif (inner := _parts_of(part)) is None:
            is_whole = False
        elif number := checksum_of_atoms(inner):
            found.append(number)
        else:
            found.append(len(inner))
            parts += inner[:MOST_PARTS]
    return checksum(found), is_whole and len(parts) <= MOST_PARTS


def _parts_of(value: Any) -> list[Any] | None:
    """Return the first parts of a container, or None for an object of another type."""
    cls = type(value)
    for base in (list, tuple, dict):
        if issubclass(cls, base):
            parts = chain.from_iterable(dict.items(value)) if base is dict else base.__iter__(value)
            first = list(islice(parts, MOST_ELEMENTS))
            return [first, _THE_REST] if any(True for _ in parts) else first
    if cls is np.ndarray and value.dtype == object:
        return list(some_of(value, MOST_ELEMENTS))
    if cls is TaskMessage:
        return [value.source, value.tag, value.value]
    if cls is Placeholder:
        return []
    arrays = adapter_of(cls).arrays
    return None if arrays is None else arrays(value)
