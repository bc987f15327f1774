"""Recognize records, and pickle long lists of them quickly.

A *record* is an item of a long list such as a history or a population. It consists of numbers, strings and arrays,
nested in tuples, lists, dictionaries and plain objects. The general rules for saving state make a dozen checks on each
object, which takes far longer than pickling it. Snapshots therefore have compiled fast paths for records.

A *run* is a stretch of consecutive items that nothing else refers to, so that they can be pickled separately.
"""

from __future__ import annotations

import collections
import io
import pickle
import queue
import types
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from taskgraph._native.state.instances import fill_instance
from taskgraph._native.state.objects import PerType
from taskgraph._native.state.records import Form, private_runs
from taskgraph._native.state.rows import in_columns, stretches
from taskgraph.core.checkpoints.values import unpacked_rows
from taskgraph.core.system.origin import is_made_by_function
from taskgraph.state.objects.files import is_file
from taskgraph.state.objects.kinds import OBJECT, TUPLE, kind_of_type
from taskgraph.state.objects.whole import is_simple
from taskgraph.state.registry.adapter import Adapter, adapter_of
from taskgraph.state.registry.attributes import ATOMS, builtin_type

NUMBERS = frozenset(np.dtype(code).type for code in "?bBhHiIlLqQefdFD")
"""NumPy's scalar types, except those whose bytes include padding or that need a unit."""

AS_NUMBER: dict[type, type] = {
    np.dtype(code).type: number for codes, number in (("bBhHiIlLqQ", int), ("efd", float)) for code in codes
}
"""The NumPy scalar types that a Python number represents exactly, each with that Python type."""

_SHORTEST_RUN, _BEGINNING = 8, 64

_Instances = tuple[type, Sequence[str], int, Sequence[Sequence[Any]]]
Piece = list[Any] | tuple[bytes, Sequence[str]] | tuple[Sequence[str] | None, str, bytes] | _Instances | bytes
"""A section of a list: the items themselves, the pickle of a run and the strings that it refers to, the arguments of
`unpacked_rows` for a stretch of items that are alike, or the class, names and number of some instances, with the pieces
of each attribute.

In older checkpoints, a run is a bare pickle, which refers to no external strings.
"""


@PerType
def form_of_class(cls: type) -> Form:
    """Return the `Form` as which the fast paths treat instances of `cls`. Stored checksums depend on the result."""
    if cls in NUMBERS:
        return Form.NUMBER
    if issubclass(cls, ATOMS) or adapter_of(cls) != Adapter():
        return Form.OTHER
    if cls is collections.deque:
        return Form.LIST
    if issubclass(cls, tuple):
        return Form.TUPLE if kind_of_type(cls) is TUPLE else Form.OTHER
    return Form.OBJECT if cls is types.SimpleNamespace or _is_plain(cls) else Form.OTHER


def _is_plain(cls: Any) -> bool:
    """Return whether instances of `cls` are fully described by their attributes."""
    if (
        kind_of_type(cls) is not OBJECT
        or builtin_type(cls) is not object
        or cls.__getstate__ is not object.__getstate__
    ):
        return False
    is_special = str(cls.__module__).partition(".")[0] in ("taskgraph", "multiprocessing")
    return not (is_special or is_file(cls) or is_made_by_function(cls) or issubclass(cls, queue.Queue))


def reduce_number(value: Any) -> Any:
    """Reduce a scalar of a type in `AS_NUMBER`. NaN uses NumPy's own reduction, which is slower but keeps its bits."""
    cls = type(value)
    return (cls, (AS_NUMBER[cls](value),)) if value == value else value.__reduce__()


def begins_alike(items: list[Any]) -> bool:
    """Return whether a list begins with a stretch of items that are alike, which `in_pieces` packs."""
    return bool(stretches(items[:_BEGINNING]))


def in_pieces(items: list[Any], *, is_copy: bool) -> list[Piece]:
    """Split a list into packed stretches, pickled runs, and plain lists of the items between them.

    Parameters
    ----------
    is_copy
        Whether `items` is a shallow copy of a list that is not pickled itself. Each item then has one more reference.

    Returns
    -------
    list
        The pieces, which `joined` reassembles. The list is empty if there are only plain items.
    """
    pieces: list[Piece] = []
    end, references = 0, 1 + is_copy
    packed: list[tuple[int, int, Piece]] = [
        (start, stop, (keys and collections.deque(keys), codes, data))
        for start, stop, keys, codes, data in stretches(items, references)
    ]
    for start, stop, cls, names, columns in in_columns(items, references, _has_columns):
        of_columns = collections.deque(collections.deque(in_pieces(one, is_copy=True) or [one]) for one in columns)
        packed.append((start, stop, (cls, collections.deque(names), stop - start, of_columns)))
    for start, stop, piece in sorted(packed, key=lambda one: one[0]):
        pieces += *_in_runs(items, end, start, references), piece
        end = stop
    pieces += _in_runs(items, end, len(items), references)
    return pieces if len(pieces) > 1 else []


def _has_columns(cls: type) -> bool:
    return form_of_class(cls) == Form.OBJECT and is_simple(cls)


def _in_runs(items: list[Any], end: int, last: int, references: int) -> list[Piece]:
    pieces: list[Piece] = []
    for start, stop, texts, has_scalars in private_runs(items, end, last, references, AS_NUMBER, _SHORTEST_RUN):
        # Other objects may refer to the same strings. Putting these into the memo makes this pickler write only
        # references to them. The strings themselves go into the caller's pickle, which preserves their identity. They
        # are passed in a deque, because the caller would pickle a list of strings separately again.
        stream = io.BytesIO()
        pickler = _RunPickler(stream, 5)
        pickler.memo = {id(text): (at, text) for at, text in enumerate(texts)}
        # No row occurs twice, so none has to enter the memo, which takes half of the time. A scalar's class has to.
        pickler.fast = not has_scalars
        pickler.dump(items[start:stop])
        pieces += items[end:start], (stream.getvalue(), collections.deque(texts))
        end = stop
    return [*pieces, items[end:last]]


def joined(pieces: Iterable[Piece]) -> list[Any]:
    """Return the items that `in_pieces` was given."""
    return [item for piece in pieces for item in _items_of(piece)]


def _items_of(piece: Piece) -> Any:
    """Return the items of a piece. A run is prefixed with opcodes that put its shared strings into the memo."""
    if isinstance(piece, list):
        return piece
    if isinstance(piece, tuple) and len(piece) == 3:
        return unpacked_rows(*piece)
    if isinstance(piece, tuple) and len(piece) == 4:
        cls, names, count, columns = piece
        instances: list[object] = [object.__new__(cls) for _ in range(count)]
        for one, *values in zip(instances, *map(joined, columns), strict=True):
            fill_instance(one, dict(zip(names, values, strict=True)))
        return instances
    pickled, texts = (piece, ()) if isinstance(piece, bytes) else piece
    remember = pickle.NONE + pickle.BINPERSID + pickle.MEMOIZE + pickle.POP
    return _RunUnpickler(remember * len(texts) + pickled, texts).load()


class _RunUnpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, texts: Sequence[str]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._texts = iter(texts)

    def persistent_load(self, name: None) -> str:
        return next(self._texts)


class _RunPickler(pickle.Pickler):
    dispatch_table = dict.fromkeys(AS_NUMBER, reduce_number)
