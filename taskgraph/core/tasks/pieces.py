"""Carry out a `taskgraph.core.protocol.piece_plan.PiecePlan` on flat arrays.

A rank of a graph must go on with other tasks while a piece is missing, and a task of `tg.run` simply waits for it. So
the functions here are generators: each yields the sender and the label of the message that it needs next, and is
resumed with that message. Between two processes, messages are needed in the order in which they are sent.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.protocol.piece_plan import CombiningRound, CopyRound, PiecePlan, Span, Transfer
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.data_classes import NamedTuple

_Result = TypeVar("_Result")

Label: TypeAlias = tuple[int, ...]
"""Tells the messages between two processes apart, within one collective."""
Send: TypeAlias = Callable[[int, Label, Any], object]
"""Sends a value to a process. It need not copy the value, which stays as it is."""
Waiting: TypeAlias = Generator[tuple[int, Label], Any, _Result]
CombinePieces: TypeAlias = Callable[..., NDArray[Any]]
"""Combines two pieces, like a ufunc. `out` is one of them that may be overwritten with the result, or None."""


_UP, _COPY = range(2)


class FlatArray(Protocol):
    """A flat array, or something that stands for one."""

    def __getitem__(self, items: slice, /) -> NDArray[Any]: ...

    def __setitem__(self, items: slice, piece: NDArray[Any], /) -> None: ...


class Announcement(NamedTuple):
    """Stands in for the long value of a task in a broadcast or an all-gather of a graph.

    Attributes
    ----------
    lengths, form
        The number of bytes of each of its frames, and what `taskgraph._native.collectives.packing` needs to read these.
    """

    task: int
    lengths: tuple[int, ...]
    form: object


class Outline(NamedTuple):
    """Stands in for a long part of a reduction of a graph: its value without the arrays that travel in pieces."""

    value: Any


MIXED = Outline(None)
"""Stands in for a part whose halves have different forms, or of which only one is long."""


class OwnRows(dict[int, Any]):
    """The result of a reduce-scatter: only the rows of this process, by number, in memory that nothing else uses."""

    def are_aligned(self) -> bool:
        """Return True if each row is aligned like the first. If not, a library's bits could depend on the placement."""
        return len(self) == 1 or all(row.nbytes % 64 == 0 for row in self.values())


def reduce_scatter(
    plan: PiecePlan, size: int, parts: Mapping[Span, NDArray[Any]], combine: CombinePieces, send: Send
) -> Waiting[tuple[slice, NDArray[Any] | None]]:
    """Combine the arrays of all tasks. Return which items this process owns, and their result if there are any.

    Parameters
    ----------
    size
        The length of the arrays.
    parts
        The combined array of each of ``plan.subtrees``. They are not changed.
    """
    first, last = 0, size
    for one in plan.combining(size):
        for process, start, stop in _beginning_after(one.sends, plan.own):
            for subtree, part in parts.items():
                send(process, (_UP, one.level, subtree[0]), part[start - first : stop - first])
        kept = {subtree: part[max(one.owned[0] - first, 0) :] for subtree, part in parts.items()}
        parts = {}
        for subtree in one.subtrees if one.owned[0] < one.owned[1] else ():
            parts[subtree], _ = yield from _combined(subtree, one, plan.own, kept, combine)
        first, last = one.owned
    return slice(first, last), parts.get((0, len(plan.sources)))


def _combined(
    subtree: Span, one: CombiningRound, own: int, kept: Mapping[Span, NDArray[Any]], combine: CombinePieces
) -> Waiting[tuple[NDArray[Any], bool]]:
    """Return the owned items of a subtree in a round, and whether they are in memory that may be overwritten.

    `kept` has the partial results of this process from the round before, from the first item on that it still owns.
    """
    if subtree not in one.receives:
        middle = middle_of(*subtree)
        left, is_left_free = yield from _combined((subtree[0], middle), one, own, kept, combine)
        right, is_right_free = yield from _combined((middle, subtree[1]), one, own, kept, combine)
        return combine(left, right, out=left if is_left_free else right if is_right_free else None), True
    found = []
    for process, start, stop in one.receives[subtree]:
        if process == own:
            found.append(kept[subtree][: stop - start])
        else:
            found.append((yield process, (_UP, one.level, subtree[0])))
    if len(found) > 1:
        return np.concatenate(found), True
    return found[0], one.receives[subtree][0].process != own


def copy_pieces(rounds: Sequence[CopyRound], own: int, array: FlatArray, send: Send) -> Waiting[None]:
    """Send items of an array, and fill in those that arrive. An item that was sent is not written again."""
    for level, sends, receives in rounds:
        for process, start, stop in _beginning_after(sends, own):
            send(process, (_COPY, level, start), array[start:stop])
        for process, start, stop in receives:
            array[start:stop] = yield process, (_COPY, level, start)


def _beginning_after(sends: Sequence[Transfer], own: int) -> list[Transfer]:
    """Return the sends to other processes in an order in which each process begins with another receiver."""
    others = [one for one in sends if one.process != own]
    return sorted(others, key=lambda one: (one.process < own, one.process))
