"""Shrink a sequence of journal records that will only ever be undone as a whole. No I/O.

To restore the state before the first record, only the oldest size of each file and the oldest copy of each byte range
are needed. Later sizes and copies lead to intermediate states, so `condensed` drops or disables them. `merged` also
collapses repeated cycles of opening, writing and closing a file, which keeps the journal of a long job small.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from taskgraph.loops.outputs.records import COMMIT, FINDS, MAKES, Change, rebased


def condensed(records: Sequence[Change]) -> list[Change]:
    """Return `records` without the undo information that would only restore an intermediate state.

    Undoing the result gives the same state as undoing all of `records`. A record that is not needed for the undo, but
    still shows who has changed a file, is kept and marked with a negative `offset`.
    """
    return list(_condensing(records))


def _condensing(records: Iterable[Change]) -> Iterator[Change]:
    sizes: dict[str, int] = {}  # the first recorded size of each file, or -1 if these records create it
    covered: dict[str, set[tuple[int, int]]] = {}  # the (offset, size) ranges that already have a copy
    for one in records:
        kind, path = one.kind, one.path
        if one.phase == COMMIT or kind in ("removed", "renamed", *MAKES):
            size, ranges = sizes.pop(one.paths[-1], None), covered.pop(one.paths[-1], set())
            if kind == "renamed" and size is not None and one.phase != COMMIT:
                sizes[path], covered[path] = size, ranges
            elif kind in MAKES and one.phase != COMMIT:
                sizes[path] = -1
            yield one._replace(other="", offset=-1) if kind == "removed" and size == -1 else one
        elif kind == "moved":
            sizes = {rebased(name, one.other, path): size for name, size in sizes.items()}
            covered = {rebased(name, one.other, path): ranges for name, ranges in covered.items()}
            yield one
        elif kind in FINDS:
            yield one._replace(offset=-(path in sizes))
            sizes.setdefault(path, one.size)
        elif kind != "bytes":
            yield one
        elif one.offset < sizes.get(path, one.offset + 1) and (one.offset, one.size) not in covered.get(path, ()):
            covered.setdefault(path, set()).add((one.offset, one.size))
            yield one


def merged(records: Sequence[Change]) -> list[Change]:
    """Merge the records of several segments, so that a file which every step writes needs only a few records."""
    merger = _Merger()
    for one in condensed(records):
        if one.kind != "boundary" and not (one.kind == "size" and one.offset < 0):
            merger.add(one)
    return [one for one in merger.kept if one is not None]


class _Merger:
    """Joins consecutive *turns* of a file into one. A turn is one cycle of opening, writing and closing the file.

    `kept` collects the resulting records. A record that is dropped later is replaced by None, so indices stay valid.
    """

    def __init__(self) -> None:
        self.kept: list[Change | None] = []
        self._turns: dict[str, _Turn] = {}
        self._notes: set[tuple[str, str]] = set()

    def add(self, record: Change) -> None:
        turn = self._turns.get(record.path)
        if turn is not None and self._is_absorbed(turn, record):
            return
        if record.kind in ("cached", "drained"):
            if (record.kind, record.path) in self._notes:
                return
            self._notes.add((record.kind, record.path))
        elif record.kind == "moved":
            self._turns.clear()
        elif record.kind in ("wrote", "left"):
            turn = self._turns.setdefault(record.path, _Turn(record))
            turn.places[record.kind] = len(self.kept)
        elif record.kind != "bytes":
            for path in record.paths:
                self._turns.pop(path, None)
            if record.kind in ("new", "open", "rewrite"):
                self._turns[record.path] = _Turn(record)
        self.kept.append(record)

    def _is_absorbed(self, turn: _Turn, record: Change) -> bool:
        """Fold `record` into `turn` if possible, and return whether that was done.

        A ``wrote`` record is added to the turn's earlier one. A record that reopens the file cancels the ``left``
        record that closed it.
        """
        if record.phase != turn.first.phase:
            del self._turns[record.path]
            return False
        if record.kind == "wrote" and "left" not in turn.places and (tally := self._at(turn, "wrote")) is not None:
            self.kept[turn.places["wrote"]] = tally._replace(
                size=max(tally.size, record.size),
                time=max(tally.time, record.time),
                offset=tally.offset + record.offset,
                at=tally.at | record.at,
            )
            return True
        if (left := self._at(turn, "left")) is not None and turn.is_continued(left, record):
            self.kept[turn.places.pop("left")] = None
            return True
        return False

    def _at(self, turn: _Turn, kind: str) -> Change | None:
        return self.kept[turn.places[kind]] if kind in turn.places else None


class _Turn:
    """The record that begins a turn, and the indices in `_Merger.kept` of its latest ``wrote`` and ``left``."""

    def __init__(self, first: Change) -> None:
        self.first = first
        self.places: dict[str, int] = {}

    def is_continued(self, left: Change, record: Change) -> bool:
        """Return whether `record` only reopens the file, in the same process and unchanged since `left` closed it."""
        kinds = {"open": ("open",), "new": ("open", "rewrite"), "rewrite": ("open", "rewrite")}
        is_again = record.kind in kinds.get(self.first.kind, ()) and record.offset < 0 and record.at == self.first.at
        return is_again and (record.process, record.size, record.time) == (left.process, left.size, left.time)
