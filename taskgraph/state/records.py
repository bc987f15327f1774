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
from collections.abc import Container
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


def in_pieces(items: list[Any], known: Container[int], *, is_copy: bool) -> list[bytes | list[Any]]:
    """Split a list into pickles of the runs that need no special care, and lists of the other items.

    Parameters
    ----------
    known
        The ids of the objects that a pickle refers to by their paths.
    is_copy
        Whether another list has the same items, which is not pickled itself.

    Returns
    -------
    list
        What `joined` takes. It is empty if there are no such runs.
    """
    pieces: list[bytes | list[Any]] = []
    end = 0
    for start, stop in private_runs(items, 1 + is_copy, AS_NUMBER, known, _SHORTEST_RUN):
        stream = io.BytesIO()
        _RunPickler(stream, 5).dump(items[start:stop])
        pieces += items[end:start], stream.getvalue()
        end = stop
    return [*pieces, items[end:]] if pieces else []


def joined(pieces: list[bytes | list[Any]]) -> list[Any]:
    """Return the items that `in_pieces` was given."""
    return [item for piece in pieces for item in (pickle.loads(piece) if isinstance(piece, bytes) else piece)]


class _RunPickler(pickle.Pickler):
    dispatch_table = dict.fromkeys(AS_NUMBER, reduce_number)
