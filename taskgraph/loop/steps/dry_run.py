"""Try on copies whether the objects of libraries can be restored, so that a failure is not the first to tell."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from taskgraph.loop.state import random_state
from taskgraph.loop.state.adapter import Adapter, adapter_of, full_name
from taskgraph.loop.state.attributes import builtin_type
from taskgraph.loop.state.entries import Entry
from taskgraph.loop.state.gaps import Gap, how_to_register
from taskgraph.loop.state.kinds import reduced
from taskgraph.loop.state.origin import own_work
from taskgraph.loop.state.packed import Packed
from taskgraph.loop.state.pickling import pack, unpack_copy

MOST_BYTES = 64 << 20
"""A larger object is not copied."""

_tried: set[type] = set()


def unrestorable_among(entries: Iterable[Entry]) -> Iterator[Gap]:
    """Yield a gap for each class whose own pickle cannot be loaded. One object of each class is tried, once."""
    for entry in entries:
        cls = type(entry.slot.value)
        if not entry.is_opaque or cls in _tried:
            continue
        _tried.add(cls)
        # The end of a copy might free what belongs to both.
        if not hasattr(cls, "__del__") and adapter_of(cls) == Adapter() and (error := _error_of(entry)):
            why = (
                f"an object of class {full_name(cls)} that its pickle does not restore: {type(error).__name__}: {error}"
            )
            yield Gap(entry.slot.path, why.rstrip("."), how_to_register(cls))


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
