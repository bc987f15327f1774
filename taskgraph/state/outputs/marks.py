"""What is recorded of a task's files, and how a restore derives their lengths from that. There is no I/O here."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import field
from typing import Any

from taskgraph.data_classes import NamedTuple, dataclass

EPOCHS, CALLS, COMMITTED = range(3)
Turns = tuple[int, ...]
"""A turn of each track."""
NONE: Turns = (-1,) * 3
ENDLESS: Turns = (sys.maxsize,) * 3
EXIT = 1 << 60
"""The turn of ``exit``, which is the last on the track of ``committed``."""
MISSING = -1
"""The length of a file that does not exist."""


def with_turn(turns: Turns, track: int, turn: int) -> Turns:
    """Replace the turn of one track."""
    return (*turns[:track], turn, *turns[track + 1 :])


def is_undone(turns: Turns, at: Turns) -> bool:
    """Return whether any of the `turns` is repeated by a task that continues `at` some others."""
    return any(turn >= first for turn, first in zip(turns, at, strict=True))


class FileMark(NamedTuple):
    """A file after some of a task's writes.

    Attributes
    ----------
    end
        Its length after the last of them, or else before the first.
    written
        How many bytes the task has appended in all.
    last
        The last turns whose writes it includes.
    start, stop, checksum
        The CRC-32 of a range. The range begins anew whenever somebody else has appended.
    content
        All of a small file that the task loads, changes and saves.
    """

    end: int
    written: int = 0
    last: Turns = NONE
    start: int = 0
    stop: int = 0
    checksum: int = 0
    content: bytes | None = None


@dataclass(slots=True)
class FileRecord:
    """What a task has done to one file.

    Attributes
    ----------
    now
        The file after all writes so far.
    earlier
        Marks that no snapshot has, each with the first turns that have written after it.
    is_kept
        Whether a restore brings the file back to a mark. If not, the task only writes it whole or in place.
    is_open
        Whether the file may have more of the task's bytes than `now` counts.
    is_positioned
        Whether the task chooses where it writes, so that a repeat does no harm.
    replaced
        The last turns that have discarded the content.
    doubled, why
        The last turns that have made a change which a repeat would make twice, and what that was.
    resized
        The last epoch and the last turn of each track in which an array in the file has grown.
    rewound
        A restore that takes at most so many calls for made is wrong, because an earlier one has cut their bytes.
    """

    now: FileMark
    earlier: dict[str, tuple[FileMark, Turns]] = field(default_factory=dict)
    is_kept: bool = False
    is_open: bool = False
    is_positioned: bool = False
    replaced: Turns = NONE
    doubled: Turns = NONE
    why: str = ""
    rewound: int = -1
    resized: tuple[int, Turns] = -1, NONE

    def pin(self, name: str) -> None:
        """Keep `now` among the earlier marks."""
        self.earlier[name] = self.now, ENDLESS

    def enter(self, track: int, turn: int) -> None:
        """Note that a turn is about to write."""
        if self.now.last[track] == turn:
            return
        if track != EPOCHS and self.is_kept:
            self.pin("call")
        for name, (mark, following) in self.earlier.items():
            if turn < following[track]:
                self.earlier[name] = mark, with_turn(following, track, turn)
        self.now = self.now._replace(last=with_turn(self.now.last, track, turn))

    def mark_at(self, at: Turns, saved: FileMark | None, saved_at: Turns) -> FileMark | None:
        """Return the mark with exactly the turns before `at`, if there is one. A snapshot has `saved` at `saved_at`."""
        marks = [(self.now, ENDLESS), *self.earlier.values()]
        if saved is not None:
            tracks = zip(saved.last, self.now.last, saved_at, strict=True)
            marks.append((saved, tuple(sys.maxsize if last >= newest else first for last, newest, first in tracks)))
        fitting = [
            mark
            for mark, following in marks
            if all(last < turn <= first for last, turn, first in zip(mark.last, at, following, strict=True))
        ]
        # The ledger of a lost host may lack its last records, so the furthest mark counts.
        return max(fitting, key=lambda mark: (sum(mark.last), mark.content is not None, mark.end), default=None)

    def go_back(self, mark: FileMark, at: Turns) -> None:
        """Forget the turns from `at` on, after which the file is at `mark`."""
        self.earlier = {
            name: (one, tuple(sys.maxsize if first >= turn else first for first, turn in zip(after, at, strict=True)))
            for name, (one, after) in self.earlier.items()
            if not is_undone(one.last, at)
        }
        self.now, self.is_open = mark, False
        self.doubled = NONE if is_undone(self.doubled, at) else self.doubled
        self.pin("restore")

    def disown_exit(self) -> None:
        """Count what ``exit`` has appended as somebody else's."""
        if self.now.last[COMMITTED] == EXIT:
            self.now, self.is_open = self.earlier.pop("call")[0], False

    def as_plain(self) -> tuple[Any, ...]:
        """Return the fields in Python's own types."""
        earlier = {name: (tuple(mark), following) for name, (mark, following) in self.earlier.items()}
        flags = self.is_kept, self.is_open, self.is_positioned
        return tuple(self.now), earlier, *flags, self.replaced, self.doubled, self.why, self.rewound, self.resized

    @classmethod
    def from_plain(cls, fields: Sequence[Any]) -> FileRecord:
        """Return the record that `as_plain` was called on."""
        now, earlier, *rest = fields
        return cls(FileMark(*now), {name: (FileMark(*mark), after) for name, (mark, after) in earlier.items()}, *rest)


class FileClaim(NamedTuple):
    """What one task needs of a file: to keep it up to `mark`, without the `undone` bytes that it has appended since.

    `is_open` and `is_positioned` are those of its record. `is_counted` is False if its ledger is lost.
    """

    mark: FileMark
    undone: int = 0
    is_open: bool = False
    is_positioned: bool = False
    is_counted: bool = True


def kept_length(claims: Sequence[FileClaim]) -> int:
    """Return the length of a file that ends with the last byte that any of its writers keeps."""
    kept = [claim.mark.end for claim in claims if claim.mark.written]
    return max(kept) if kept else min(claim.mark.end for claim in claims)


def length_after_rollback(claims: Sequence[FileClaim], size: int) -> int | None:
    """Return the length to which a file of `size` bytes is cut, or None if no length is right for all its writers."""
    length, undone = kept_length(claims), sum(claim.undone for claim in claims)
    tail, is_open = size - max(length, 0), any(claim.is_open for claim in claims)
    if tail > 0 and not all(claim.is_counted for claim in claims):
        return None
    if not undone and not is_open:  # the rest is somebody else's
        return size if tail > 0 else min(size, length)
    # With one writer, a shorter tail means that a host was lost with its cache. With several, it means that undone
    # bytes lie before kept ones.
    is_short = tail < undone and sum(bool(claim.mark.written) for claim in claims) > (len(claims) == 1)
    if is_short or (tail > undone and not is_open):
        return size if all(claim.is_positioned for claim in claims) else None
    return min(size, length)
