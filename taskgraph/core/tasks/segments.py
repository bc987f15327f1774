"""Lay out the announced values of a broadcast or an all-gather, so that a long one need not be copied.

A `PiecePlan` moves the items of one flat array. Here that array exists only as offsets, and its memory is a list of
*segments*. A long frame is a segment of its own, so it is sent from where it is, and kept as it arrives. Short frames
that follow each other share a segment, so that they cost no more messages than a single one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.protocol.piece_plan import CopyRound, PiecePlan, Span, Transfer
from taskgraph.core.tasks.pieces import Announcement
from taskgraph.data_classes import NamedTuple

_ALIGNMENT = 64
"""Of each frame, as PyTorch aligns its tensors."""


class Segment(NamedTuple):
    """A range of the flat array.

    Attributes
    ----------
    is_frame
        Whether it is one long frame.
    form
        If that frame is a dense array, its `Announcement.form`. The segment's memory is then such an array, not bytes.
    """

    start: int
    stop: int
    is_frame: bool
    form: object = None


class FrameLayout:
    """Where the frames of some announced values lie, and the rounds that bring them to all processes.

    The values follow each other in the order in which the processes own the items. So if all processes have equally
    many bytes, each owns its own, and nothing has to travel up.

    Parameters
    ----------
    long_bytes
        The least size of a long frame.

    Attributes
    ----------
    places
        For each task, the index of the segment of each of its frames, and the frame's bytes within it.
    rounds
        None of their transfers crosses the end of a segment.
    """

    def __init__(
        self, announcements: Iterable[Announcement], plan: PiecePlan, process_of: Mapping[Any, int], long_bytes: int
    ) -> None:
        self.segments: list[Segment] = []
        self.places: dict[int, list[tuple[int, slice]]] = {}
        order = {process: at for at, process in enumerate(plan.processes)}
        size, held = 0, dict[int, list[Span]]()
        for task, lengths, form in sorted(announcements, key=lambda one: order[process_of[one.task]]):
            self.places[task] = []
            for length in lengths:
                self.places[task].append(self._add(size, length, form, is_long=length >= long_bytes))
                start, size = size, size + -(-length // _ALIGNMENT) * _ALIGNMENT
                held.setdefault(process_of[task], []).append((start, size))
        self._starts = [one.start for one in self.segments]
        self.rounds = [
            CopyRound(level, list(self._clipped(sends)), list(self._clipped(receives)))
            for level, sends, receives in plan.spreading(size, held)
        ]

    def _add(self, start: int, length: int, form: object, *, is_long: bool) -> tuple[int, slice]:
        is_joined = not is_long and self.segments and not self.segments[-1].is_frame
        first = self.segments.pop().start if is_joined else start
        self.segments.append(Segment(first, start + length, is_long, form if is_long else None))
        return len(self.segments) - 1, slice(start - first, start - first + length)

    def index_at(self, item: int) -> int:
        """Return the index of the last segment that begins at an item or before it."""
        return bisect_right(self._starts, item) - 1

    def _clipped(self, transfers: Iterable[Transfer]) -> Iterator[Transfer]:
        for process, start, stop in transfers:
            for one in self.segments[self.index_at(start) : self.index_at(stop - 1) + 1]:
                if max(start, one.start) < min(stop, one.stop):
                    yield Transfer(process, max(start, one.start), min(stop, one.stop))


class Segments:
    """The memory of one process for a `FrameLayout`, which `copy_pieces` can index like an array.

    Parameters
    ----------
    frames
        The bytes of the values of this process, by task. They are never written to.
    typed, empty
        Return the array with a given form in some bytes, and new memory for a segment.

    Attributes
    ----------
    arrays
        The memory of each segment, by index.
    sent
        The indices of the segments of which a part may still be on its way to another process.
    """

    def __init__(
        self,
        layout: FrameLayout,
        frames: Mapping[int, Sequence[NDArray[Any]]],
        typed: Callable[[NDArray[Any], object], NDArray[Any]],
        empty: Callable[[Segment], NDArray[Any]],
    ) -> None:
        self._layout, self._empty = layout, empty
        self.arrays: dict[int, NDArray[Any]] = {}
        self._own: set[int] = set()
        for task, own_frames in frames.items():
            for (index, where), frame in zip(layout.places[task], own_frames, strict=True):
                if (segment := layout.segments[index]).is_frame:
                    self.arrays[index] = frame if segment.form is None else typed(frame, segment.form)
                    self._own.add(index)
                else:
                    self.bytes_of(index)[where] = frame
        self.sent = set(self._own)

    def bytes_of(self, index: int) -> NDArray[np.uint8]:
        """Return the memory of a segment as bytes."""
        if index not in self.arrays:
            self.arrays[index] = self._empty(self._layout.segments[index])
        return self.arrays[index].ravel("K").view(np.uint8)

    def _find(self, items: slice) -> tuple[int, slice | None]:
        """Return the index of the segment with some items, and their place in it, or None for a whole frame."""
        index = self._layout.index_at(items.start)
        start, stop, is_frame, _ = self._layout.segments[index]
        is_whole = is_frame and (items.start, items.stop) == (start, stop)
        return index, None if is_whole else slice(items.start - start, items.stop - start)

    def __getitem__(self, items: slice) -> NDArray[Any]:
        index, where = self._find(items)
        self.sent.add(index)
        return self.arrays[index] if where is None else self.bytes_of(index)[where]

    def __setitem__(self, items: slice, piece: NDArray[Any]) -> None:
        index, where = self._find(items)
        if index in self._own:  # among hosts of different sizes, a process may get its own items to pass them on
            return
        if where is None:
            self.arrays[index] = piece
        else:
            self.bytes_of(index)[where] = piece
