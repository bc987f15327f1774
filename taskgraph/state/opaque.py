"""Find the objects of a state that have memory of their own in compiled code, which a snapshot cannot see."""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Iterator

import numpy as np
from numpy.lib.array_utils import byte_bounds

from taskgraph._native.objects import PerType
from taskgraph.state.adapter import Adapter, adapter_of, full_name
from taskgraph.state.attributes import ATOMS, attributes_of, slots_of
from taskgraph.state.gaps import Gap, how_to_register, how_to_save
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import MEMORY, OBJECT, REDUCED, can_be_pickled, reduced
from taskgraph.state.pointers import addresses_in
from taskgraph.state.snapshot import Found

_WORD = struct.calcsize("P")


@PerType
def _has_memory(cls: type) -> bool:
    """Return whether the objects of a class contain more than their attributes. Pickle tells it in the same way."""
    words = len(slots_of(cls)) + (cls.__dictoffset__ > 0) + (cls.__weakrefoffset__ > 0)
    is_larger = cls.__basicsize__ > object.__basicsize__ + _WORD * words
    return is_larger and not issubclass(cls, ATOMS) and adapter_of(cls) == Adapter()


def is_opaque(value: object, kind: Kind) -> bool:
    """Return whether an object has no pickle, and more than the attributes by which it would be restored."""
    return kind is OBJECT and _has_memory(type(value)) and not can_be_pickled(value, reduced)


def opaque_among(found: Found) -> Iterator[Gap]:
    """Yield a gap for each class whose objects are restored in place, and only in part."""
    paths: dict[type, list[str]] = {}
    for path, (value, kind) in found.items():
        if is_opaque(value, kind):
            if type(value).__name__ == "SwigPyObject" and (proxy := path.rpartition(".")[0]) in found:
                path, value = proxy, found[proxy][0]  # the program knows only the proxy
        elif not (_has_handle(value) if kind is REDUCED else kind is MEMORY and _points_beyond(value, found)):
            continue
        paths.setdefault(type(value), []).append(path)
    for cls, (path, *others) in paths.items():
        more = f" So are {len(others)} more of its class." if others else ""
        why = f"an object of class {full_name(cls)} with memory in compiled code, which taskgraph cannot save"
        remedy = how_to_register if found[path][1] is OBJECT else how_to_save  # the others own a pointer, and more
        yield Gap(path, why, f"{more} {remedy(cls)}".lstrip())


def _has_handle(value: object) -> bool:
    """Return whether an object points into compiled code. Nothing tells what its pickle leaves out."""
    return adapter_of(type(value)) == Adapter() and any(
        type(one).__module__ == "_cffi_backend" or (isinstance(one, ctypes.c_void_p | ctypes._Pointer) and bool(one))
        for one in attributes_of(value).values()
    )


def _points_beyond(value: object, found: Found) -> bool:
    """Return whether an object of ctypes points to memory that is no part of the state."""
    addresses = addresses_in(value)
    for one, kind in found.values() if addresses else ():
        if isinstance(one, np.ndarray) or kind is MEMORY:
            low, high = byte_bounds(one if isinstance(one, np.ndarray) else np.frombuffer(one, np.uint8))
            addresses = {address for address in addresses if not low <= address < high}
    return bool(addresses)
