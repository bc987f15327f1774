"""Compute checksums of all objects that a loop can reach, to verify a restore.

A snapshot contains these checksums, and they are compared after a restore. If the snapshot has missed an object, the
user gets an error that names the object, instead of a wrong result. The checksums of a state, by path, are called its
fingerprint, or *prints* for short.
"""

from __future__ import annotations

import collections
import pickle
import re
from collections.abc import Container, Mapping
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph._native.state.checks import underlying
from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph._native.state.records import RecordSums
from taskgraph.core.snapshots.hashed import known_hash
from taskgraph.old_paths import name_in_digests
from taskgraph.state.finding.walk import BUILTINS, Rules, reach, reach_outside, walk
from taskgraph.state.objects.draws import reduce_without_draws
from taskgraph.state.objects.kinds import BASE, LOWEST_ADDRESS, MEMORY, OBJECT, OPAQUE, REDUCED, SCRATCH, label_of_item
from taskgraph.state.objects.random_state import is_of_process
from taskgraph.state.objects.records import form_of_class
from taskgraph.state.objects.views import in_rows, offset_of
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.state.registry.attributes import ATOMS, attributes_of, attributes_without_caches, lasting_attributes
from taskgraph.state.registry.kind import Kind, Parts

Prints = Mapping[str, int]
"""A checksum for each path."""

WITH_ITEMS = " (with its items)"
"""The path suffix for a long container that has a single checksum for itself and its records (`RecordPrints`)."""

_LONG, _PIECE = 64 << 10, 4 << 20
_PLAIN = (int, str, bytes, type(None))


def fingerprint(
    roots: Mapping[str, object],
    leave_out: tuple[type, ...],
    arrays: Mapping[int, int] | None = None,
    *,
    shared: bool = False,
    known: Container[object] = (),
    hashed: Container[str] = (),
    records: RecordPrints | None = None,
) -> dict[str, int]:
    """Return a checksum of each object reachable from `roots`, by path.

    Each checksum covers only the object itself, and not the other objects that it refers to.

    Parameters
    ----------
    roots
        Objects by name.
    leave_out
        Types of objects to skip.
    arrays
        Known checksums of arrays, by the id of the array. Arrays that are not listed get the checksum 0. If None,
        checksums are computed for all arrays, and also for the states of iterators and of the program's own random
        generators.
    shared
        Whether the roots are module-level objects instead of variables of the loop (see `reach_outside`).
    known
        Objects to skip.
    hashed
        If `arrays` is given, large tensors and tensors on a device get the checksum 0 too, unless their paths are
        listed here.
    records
        Only together with `arrays`. If given, each long container gets a single checksum that includes its records.
    """
    atoms = {path: value for path, value in roots.items() if issubclass(type(value), ATOMS)}
    found = {path: checksum(value) for path, value in atoms.items()}
    if shared:
        objects = reach_outside(roots, leave_out, known=known)
    else:
        objects = walk(roots, _WITHOUT_CACHES if records is None else records.rules, leave_out, known=known)
    for path, value, kind in objects:
        if kind is SCRATCH or path.endswith(BASE) or (not shared and adapter_of(type(value)).is_whole):
            continue
        if isinstance(value, np.ndarray) and not kind.is_given:
            content = _checksum_of_array(value, shared) if arrays is None else arrays.get(id(value), 0)
            content ^= 0 if value.base is None else offset_of(value)
            if content or records is None or not records.covers(value):
                found[path] = content
        elif arrays is not None and kind.is_tensor and path not in hashed and _is_costly(value, kind):
            found[path] = 0
        elif arrays is not None or not kind.has_hidden_state:
            found[path] = _checksum_of(value, kind, shared)
        elif not is_of_process(value):
            found[path] = checksum(kind.hidden(value))
        if kind is REDUCED:  # `__setstate__` does not restore the arguments of the constructor
            found[path] ^= checksum([checksum_of_atoms((one,)) for one in reduce_without_draws(value, 4)[1]])
    return found if records is None else found | records.prints


class RecordPrints:
    """Computes one checksum per long container for a call of `fingerprint`, instead of one per item.

    The checksum covers the container's *records*: items made of plain data, as defined in
    `taskgraph.state.objects.records`.

    Parameters
    ----------
    leave_out, arrays
        As for `fingerprint`.
    saved
        The saved checksums that the result will be compared with. Snapshots of earlier releases have one checksum per
        record, so a container gets a single checksum only if `saved` has one too.
    """

    def __init__(self, leave_out: tuple[type, ...], arrays: Container[int], saved: Prints | None = None) -> None:
        self._saved, excluded = saved, (arrays, SCRATCH_OBJECTS, {id(BUILTINS)})
        self._sums = RecordSums(
            form_of_class, attributes_of, label_of_item, _checksum_of_atom, leave_out, excluded, LOWEST_ADDRESS
        )
        self.prints: dict[str, int] = {}

    @property
    def rules(self) -> Rules:
        """The rules for a walk that computes the checksums."""
        return _WITHOUT_CACHES._replace(parts_of_many=self._add)

    def _add(self, path: str, container: object, seen: dict[int, object]) -> Parts | None:
        if self._saved is not None and path + WITH_ITEMS not in self._saved:
            return None
        self.prints[path + WITH_ITEMS], rest = self._sums.checksum(container, seen)
        return rest

    def covers(self, array: object) -> bool:
        """Return whether `array` belongs to a record, so that a container's checksum already records its presence."""
        return id(array) in self._sums.arrays


def _checksum_of_atom(value: object) -> int:
    return checksum(value) if issubclass(type(value), ATOMS) else 0


def form_of(value: object, leave_out: tuple[type, ...]) -> int:
    """Return a checksum of the *form* of a value: the properties that a loop usually does not change.

    These are the shapes and dtypes of arrays, the lengths of containers, and the attributes that are integers or
    strings. Other numbers are ignored, because they may come from `np.empty` or from a clock. Objects of the types in
    `leave_out` are skipped.
    """
    found: list[object] = [value] if isinstance(value, _PLAIN) else []
    for path, one, kind in reach({"": value}, leave_out):
        if isinstance(one, np.ndarray):
            found.append((path, one.shape, one.dtype.str))
        elif isinstance(one, list | dict | set | bytearray | collections.deque):
            found.append((path, len(one)))
        named = one if isinstance(one, dict) else attributes_of(one) if kind is OBJECT else {}
        found += [(path, name, part) for name, part in named.items() if type(name) is str and isinstance(part, _PLAIN)]
    return checksum(found)


def _is_costly(tensor: Any, kind: Kind) -> bool:
    size = adapter_of(type(tensor)).size
    return (size is not None and size(tensor) >= _LONG) or kind.is_on_device(tensor)


def checksum_of_content(value: Any, kind: Kind) -> int:
    """Return a checksum of an object's own content, without the other objects that it refers to."""
    if kind is SCRATCH:
        return 0
    if isinstance(value, np.ndarray) and not kind.is_given:
        return _checksum_of_array(value, False)
    if kind.has_hidden_state:
        return 0 if is_of_process(value) else checksum(kind.hidden(value))
    return checksum(kind.content(value)) if kind is MEMORY else _checksum_of(value, kind, False)


_WITHOUT_CACHES = Rules(attributes_without_caches)


def _checksum_of_array(array: NDArray[Any], shared: bool) -> int:
    """Return a checksum of an array.

    Unless `shared` is set, the objects in an object array are left out, because their printed addresses differ after a
    restart.
    """
    if array.dtype.hasobject:
        array = underlying(array)[0]
    if array.dtype.hasobject and array.dtype.names and array.size:
        return checksum([_checksum_of_array(np.asarray(array)[name], shared) for name in array.dtype.names])
    if shared or array.dtype != object:
        return checksum(array)
    return checksum(
        [one if issubclass(type(one), ATOMS) else checksum_of_atoms((one,)) for one in np.asarray(array).flat]
    )


def _checksum_of(value: Any, kind: Kind, shared: bool) -> int:
    """Return a checksum of the atoms among an object's parts, or of the name of its type if there are none."""
    if kind.is_given:
        return checksum(type(value).__name__)
    if kind.is_tensor or (shared and adapter_of(type(value)).digest):
        return checksum_of_data(value)
    if kind is OPAQUE:
        return checksum(kind.content(value))
    inner = value
    if kind is OBJECT:
        inner = lasting_attributes(value) if shared else attributes_without_caches(value)
    elif kind is REDUCED:  # its attributes may contain caches
        inner = kind.content(value)
    if plain := checksum_of_atoms(inner):
        return plain
    if kind is OBJECT or kind is REDUCED:
        parts = (
            list(inner.values()) if isinstance(inner, dict) else list(inner) if isinstance(inner, tuple) else [inner]
        )
    else:
        parts = [part for _, part in kind.parts(value)]
    if shared and isinstance(value, set):
        parts.append(repr(sorted(map(repr, value))))
    elif shared and not parts:
        parts.append(repr(kind.content(value)))
    return checksum([part for part in parts if issubclass(type(part), ATOMS)] or type(value).__name__)


def checksum_of_data(value: Any) -> int:
    """Return a checksum of an array, a tensor or a table."""
    digest = adapter_of(type(value)).digest
    return checksum(value) if digest is None else digest(value)


def _hash_of(array: NDArray[Any]) -> int:
    found = xxhash.xxh3_64()
    for piece in in_rows(array, _PIECE):
        found.update(piece.data)
    return found.intdigest()


def checksum(value: Any) -> int:
    """Return a checksum of an array's data, or of the `repr` of any other object."""
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        items, place = underlying(np.asarray(value))
        lead = repr((place or value.shape, value.dtype.str)).encode()
        return xxhash.xxh3_64_intdigest(lead) ^ (items.nbytes and (known_hash(items) or _hash_of(items)))
    try:
        text = repr(value)
    except ValueError:  # Python refuses to print an integer of more than 4300 digits
        is_sequence = isinstance(value, list | tuple)
        text = repr([checksum(one) for one in value] if is_sequence else pickle.dumps(value))
    # Normalize dtypes: one whose native byte order was given explicitly prints differently after pickling.
    if "dtype('<" in text:
        text = re.sub(r"dtype\('(<[a-z]\d+)'\)", lambda found: repr(np.dtype(found[1])), text)
    if "<class 'taskgraph." in text:
        text = re.sub(r"(?<=<class ')[\w.]+", lambda found: name_in_digests(found[0]), text)
    if "<code object " in text:
        text = re.sub(r"(<code object \S+) at \w+", r"\1", text)  # removes the address
    return xxhash.xxh3_64_intdigest(text.encode(errors="surrogatepass"))
