"""Try on copies whether the objects of libraries can be restored, so that a failure is not the first to tell."""

from __future__ import annotations

import mmap
import pickle
import warnings
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.state import random_state
from taskgraph.state.adapter import Adapter, adapter_of, full_name
from taskgraph.state.attributes import attributes_of, builtin_type
from taskgraph.state.entries import Entry
from taskgraph.state.gaps import Gap
from taskgraph.state.kinds import reduced
from taskgraph.state.origin import own_work
from taskgraph.state.packed import Packed
from taskgraph.state.pickling import pack, unpack_copy
from taskgraph.state.remedies import how_to_save

MOST_BYTES = 64 << 20
"""A larger object is not copied."""

_MOST_TRIALS = 8

_tried: set[type] = set()


def unrestorable_among(entries: Iterable[Entry]) -> Iterator[Gap]:
    """Yield a gap for each class whose own pickle cannot be loaded. One object of each class is tried, once."""
    for entry in entries:
        cls = type(entry.slot.value)
        if not entry.is_opaque or cls in _tried:
            continue
        if builtin_type(cls) is object and not attributes_of(entry.slot.value):  # a constant, which is never restored
            continue
        _tried.add(cls)
        # The end of a copy might free what belongs to both.
        if not hasattr(cls, "__del__") and adapter_of(cls) == Adapter() and (error := _error_of(entry)):
            why = (
                f"an object of class {full_name(cls)} that its pickle does not restore: {type(error).__name__}: {error}"
            )
            yield Gap(entry.slot.path, why.rstrip("."), how_to_save(cls))


def views_among(entries: Collection[Entry]) -> Iterator[Gap]:
    """Yield a gap for each array that lies within an object which a restore replaces by a copy."""
    views = [one.slot for one in entries if _is_foreign(one.slot.value)][:_MOST_TRIALS]
    owners = [one.slot for one in entries if one.is_opaque and one.kind is None][:_MOST_TRIALS] if views else []
    for owner in owners:
        with own_work(), suppress(Exception):  # pickle raises errors of any type
            plain = pickle.dumps(owner.value)
            if len(plain) <= MOST_BYTES and plain == pickle.dumps(owner.value):
                for view in [one for one in views if _pickle_if_changed(owner.value, one.value) != plain]:
                    why = f"a view of the memory of {owner.path}, which a resume replaces by a copy"
                    remedy = f"Take the view within each step, or restore it in place. {how_to_save(type(owner.value))}"
                    yield Gap(view.path, why, remedy)


def _is_foreign(value: Any) -> bool:
    """Return whether a value is an array that can change, in memory that NumPy does not own."""
    if type(value) is not np.ndarray or not (value.size and value.flags.writeable) or value.dtype.hasobject:
        return False
    while isinstance(value, np.ndarray):
        value = value.base
    return value is not None and not isinstance(value, mmap.mmap)


def _pickle_if_changed(value: object, array: NDArray[Any]) -> bytes:
    """Return the pickle of an object while one bit of an array is another one."""
    first = np.atleast_1d(array)[(slice(1),) * max(array.ndim, 1)].reshape(1).view(np.uint8)
    first[0] ^= 1
    try:
        return pickle.dumps(value)
    finally:
        first[0] ^= 1


def _error_of(entry: Entry) -> Exception | None:
    """Return what is raised when a copy of an object, or of its state, is restored as it would be after a failure."""
    value, kind, before = entry.slot.value, entry.kind, random_state.take()
    with own_work(), warnings.catch_warnings(action="ignore"):
        packed = Packed()
        with suppress(Exception):  # the snapshot may still refer to what cannot be pickled, by its path
            packed = pack(value if kind is None else kind.content(value))
        try:
            if 0 < packed.nbytes <= MOST_BYTES:
                copy = unpack_copy(packed)
                if kind is not None and (blank := _blank(value)) is not value:  # else it is a singleton
                    blank.__setstate__(copy)
        except Exception as error:
            return error
        finally:
            random_state.restore(before)
    return None


def _blank(value: object) -> Any:
    """Return another object of the same class that waits for its state."""
    make, arguments, *_ = reduced(value)
    blank = make(*arguments)
    return blank if type(blank) is type(value) else builtin_type(type(value)).__new__(type(value))
