"""Tell which classes are the parts of records, for which snapshots have compiled shortcuts.

A record is what long histories and populations consist of: numbers, text and arrays, in tuples, lists, dictionaries and
plain objects. The general rules would ask a dozen questions about each of them, which takes far longer than its pickle.
"""

from __future__ import annotations

import collections
import io
import pickle
import queue
import types
from collections.abc import Sequence
from typing import Any

import numpy as np

from taskgraph._native.state.objects import PerType
from taskgraph._native.state.records import Form, private_runs
from taskgraph.core.system.origin import is_made_by_function
from taskgraph.state.adapter import Adapter, adapter_of
from taskgraph.state.attributes import ATOMS, builtin_type
from taskgraph.state.files import is_file
from taskgraph.state.kinds import OBJECT, TUPLE, kind_of_type

NUMBERS = frozenset(np.dtype(code).type for code in "?bBhHiIlLqQefdFD")
"""The scalars of NumPy, without those whose bytes include padding or need a unit."""

AS_NUMBER: dict[type, type] = {
    np.dtype(code).type: number for codes, number in (("bBhHiIlLqQ", int), ("efd", float)) for code in codes
}
"""Those that a number of Python represents exactly, with its type."""

_SHORTEST_RUN = 8

Piece = list[Any] | tuple[bytes, Sequence[str]] | bytes
"""Some items, or their pickle with the texts that it refers to. Older checkpoints have pickles that refer to none."""


@PerType
def form_of_class(cls: type) -> Form:
    """Return the form that all objects of a class have. Stored checksums depend on the answer."""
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
    """Return whether the attributes of an object are all that there is to know about it."""
    if (
        kind_of_type(cls) is not OBJECT
        or builtin_type(cls) is not object
        or cls.__getstate__ is not object.__getstate__
    ):
        return False
    is_special = str(cls.__module__).partition(".")[0] in ("taskgraph", "multiprocessing")
    return not (is_special or is_file(cls) or is_made_by_function(cls) or issubclass(cls, queue.Queue))


def reduce_number(value: Any) -> Any:
    """Return how to make one of `AS_NUMBER` again. NumPy's own way takes longer, but keeps the bits of NaN."""
    cls = type(value)
    return (cls, (AS_NUMBER[cls](value),)) if value == value else value.__reduce__()


def in_pieces(items: list[Any], *, is_copy: bool) -> list[Piece]:
    """Split a list into pickles of the runs that need no special care, and lists of the other items.

    Parameters
    ----------
    is_copy
        Whether another list has the same items, which is not pickled itself.

    Returns
    -------
    list
        What `joined` takes. It is empty if there are no such runs.
    """
    pieces: list[Piece] = []
    end = 0
    for start, stop, texts in private_runs(items, 1 + is_copy, AS_NUMBER, _SHORTEST_RUN):
        # The pickler takes the shared texts for objects that it has written already, and only refers to them. They go
        # into the caller's pickle, where each stays one object. In a list they would be pickled apart once more.
        stream = io.BytesIO()
        pickler = _RunPickler(stream, 5)
        pickler.memo = {id(text): (at, text) for at, text in enumerate(texts)}
        pickler.dump(items[start:stop])
        pieces += items[end:start], (stream.getvalue(), collections.deque(texts))
        end = stop
    return [*pieces, items[end:]] if pieces else []


def joined(pieces: list[Piece]) -> list[Any]:
    """Return the items that `in_pieces` was given."""
    return [item for piece in pieces for item in (piece if isinstance(piece, list) else _load_run(piece))]


def _load_run(piece: tuple[bytes, Sequence[str]] | bytes) -> Any:
    """Load a run, after some instructions that put its texts into the unpickler's memo."""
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
