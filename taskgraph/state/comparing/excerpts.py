"""Take a small sample of the numbers in each value of a state.

A checksum only shows that two values differ. A sample, called an *excerpt* here, also shows by how much, so a rounding
error can be distinguished from lost state. Samples are compared when a step is repeated after a failure, and to detect
changes in objects that are not saved.
"""

from __future__ import annotations

import collections
import sys
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from itertools import compress, count, islice
from math import gcd, prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_of_library, is_of_program, is_standard
from taskgraph.data_classes import NamedTuple
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import is_ours
from taskgraph.state.objects.internals import internals_of, is_foreign_compiled
from taskgraph.state.objects.kinds import DICT, OBJECT, REDUCED, SCRATCH, is_data, kind_of, size_of_data
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.attributes import ATOMS, attributes_without_caches, named, significant_attributes
from taskgraph.state.registry.kind import Kind, Parts

MOST_ELEMENTS = 128
"""The size of a sample: about this many elements from all over an array, or this many from the end of a list."""
MOST_ARRAYS, MOST_OBJECTS = 1000, 10_000
"""The search stops after this many arrays or objects. It is breadth first, so values close to a variable come first."""
_MOST_ENTRIES = MOST_OBJECTS // 10
"""The number of entries of one dict or set that are searched."""
_MOST_COPIED = 1 << 20
"""The size limit in bytes for sampling an array-like object that NumPy can read only by converting all of it."""

MOST_DIGESTED = 64 << 20
"""A larger array gets no digest, since that would add a pass over all its memory to each snapshot."""
SAMPLED = -1
"""The value of `Excerpt.digest` if the sample omits some elements, and no digest covers them."""

_SEQUENCES = (list, tuple, collections.deque)
_NUMBERS = frozenset({bool, int, float})
_LONG_STRING = 1000
_BFLOAT16 = 2.0**-7


class Excerpt(NamedTuple):
    """A sample of one value.

    Attributes
    ----------
    form
        The shape of an array, the length of a list, or the checksum of a value without numbers.
    numbers
        The sampled numbers, as the bytes of a float64 array.
    precision
        The machine epsilon of the numbers' original type, or 0 for integers.
    is_array, is_of_library
        Whether the value is an array or a tensor, and whether the innermost object that contains it belongs to a
        library.
    is_on_device
        Whether the value is in the memory of a device, such as a GPU.
    digest
        A checksum of the whole value, which covers the elements that `numbers` omits, or else `SAMPLED`. It is 0 if
        nothing is omitted, or if no digest was requested.
    is_internal
        Whether the value is within an object that defines its own way of being saved. Such an object may have good
        reason not to save the value.
    has_changed
        Whether the last step has changed the pickle of a compiled object. Only this flag is compared, because the
        pickles of two processes are not comparable.
    """

    form: object
    numbers: bytes = b""
    precision: float = 0.0
    is_array: bool = False
    is_of_library: bool = False
    is_on_device: bool = False
    digest: int = 0
    is_internal: bool = False
    has_changed: bool = False

    @property
    def values(self) -> NDArray[np.float64]:
        """The sampled numbers, as an array."""
        return np.frombuffer(self.numbers)


Excerpts = Mapping[str, Excerpt]
"""Excerpts by path."""

UNREAD = Excerpt("unread")
"""The excerpt of a scratch object, which is deliberately not sampled. A step may change such an object."""
UNREADABLE = Excerpt("unreadable")
"""The excerpt of an object that is saved, but that cannot be read completely."""
COPIED = Excerpt("copied")
"""The excerpt of an unreadable instance of a compiled class, if a resume replaces the instance by a copy."""


class _Surroundings(NamedTuple):
    """The two fields of `Excerpt` that a value inherits from the objects that contain it."""

    is_of_library: bool
    is_internal: bool = False


def stride_of(size: int, most: int) -> int:
    """Return a stride that selects about `most` of `size` elements.

    The stride is coprime to `size`. With a common factor, the sample might miss whole columns of a matrix.
    """
    return next(one for one in count(size // most or 1) if gcd(one, size) == 1)


def some_of(array: NDArray[Any], most: int) -> Any:
    """Return about `most` elements from all over an array."""
    return array.flat[:: stride_of(array.size, most)]


def excerpts_of(
    roots: Mapping[str, object],
    *,
    of_libraries: Container[str] = (),
    but: Container[int] | None = None,
    digests: bool = False,
) -> dict[str, Excerpt]:
    """Return samples of all values that are reachable from the variables `roots`, by path.

    Parameters
    ----------
    of_libraries
        The names in `roots` that belong to a library.
    but
        The ids of objects to skip. If this is given, the objects of libraries are skipped too, except for arrays and
        tensors.
    digests
        Whether arrays and long containers also get a digest, which shows a difference in any single element.
    """
    todo = collections.deque((path, value, _Surroundings(path in of_libraries)) for path, value in roots.items())
    # Internal values are visited last: if a variable also reaches one directly, it must not be marked as internal.
    internal = collections.deque[tuple[str, object, _Surroundings]]()
    found: dict[str, Excerpt] = {}
    seen: dict[int, object] = {}  # keeps the objects alive, so that no id is used twice
    arrays = 0
    while (todo or internal) and arrays < MOST_ARRAYS and len(seen) + len(found) < MOST_OBJECTS:
        path, value, around = (todo or internal).popleft()
        if not issubclass(type(value), ATOMS):
            if id(value) in seen or id(value) in (but or ()):
                continue
            seen[id(value)] = value
        with suppress(Exception), np.errstate(all="ignore"):  # a library may raise anything
            cls = type(value)
            kind = None if issubclass(cls, ATOMS) else kind_of(value)
            excerpt, parts = look_at(value, kind, is_internal=around.is_internal, enters_libraries=but is None)
            if excerpt is not None and path not in found:
                excerpt = excerpt._replace(is_of_library=around.is_of_library, is_internal=around.is_internal)
                found[path] = excerpt._replace(digest=_digest(value, excerpt)) if digests else excerpt
                arrays += excerpt.is_array
            if not is_standard(cls):
                around = _Surroundings(not is_of_program(cls.__module__), around.is_internal)
            (internal if around.is_internal else todo).extend(_parts_to_visit(path, parts, around))
            if but is None and (parts := internals_of(value, kind) or ()):
                internal.extend(_parts_to_visit(path, parts, around._replace(is_internal=True)))
    if (todo or internal) and digests:
        found["further values"] = Excerpt("not reached", digest=SAMPLED)
    return found


def _parts_to_visit(path: str, parts: Parts, around: _Surroundings) -> Iterator[tuple[str, object, _Surroundings]]:
    return ((path + label, one, around) for label, one in parts if _may_count(one, around.is_of_library))


def _may_count(value: Any, in_library: bool) -> bool:
    """Return False for the uninformative values that abound in libraries' objects.

    These are flags, names, None, and empty containers such as tables of hooks.
    """
    if not in_library:
        return True
    is_empty = type(value) in (dict, set, collections.OrderedDict) and not value
    return not (is_empty or value is None or type(value) in (bool, str))


def look_at(
    value: Any, kind: Kind | None, *, is_internal: bool, enters_libraries: bool = True
) -> tuple[Excerpt | None, Parts]:
    """Return the sample of an object itself, or None if it has none, and the parts to visit next."""
    cls = type(value)
    if issubclass(cls, ATOMS) or (cls is bytearray and kind is not SCRATCH):
        return _of_atom(value), ()
    adapter = adapter_of(cls)
    is_handle = kind is SCRATCH and adapter.is_given and adapter.reduce is None  # such as a communicator
    if is_handle or is_of_library(value) or is_ours(value):
        return None, ()
    if kind is SCRATCH:
        return UNREAD, ()
    if adapter.is_whole:
        return UNREADABLE, ()
    if adapter.is_given:
        state = adapter.named_state(value) if adapter.named_state and enters_libraries else None
        readable = {name: one for name, one in (state or {}).items() if _is_readable(one)}
        return None if state and len(readable) == len(state) else UNREADABLE, named(readable)
    if isinstance(value, np.ndarray):
        plain = np.asarray(value)
        fields = [(f"[{name!r}]", plain[name]) for name in plain.dtype.names or ()]
        return _of_array(plain), fields
    if is_data(value) or hasattr(cls, "__dlpack__"):
        return _of_data(value, kind or Kind()), () if kind is None else kind.parts(value)
    if kind in (None, REDUCED) and is_foreign_compiled(cls):
        return COPIED if kind is None else UNREADABLE, ()
    if kind is None:
        return None, ()
    if cls in _SEQUENCES:
        return _of_sequence(value)
    if kind.has_hidden_state:
        return Excerpt(checksum(kind.hidden(value))), ()
    if kind is DICT or cls is set:
        return Excerpt(len(value)), islice(kind.parts(value), _MOST_ENTRIES)
    if not (enters_libraries or is_of_program(cls.__module__) or cls.__module__ == "types"):
        return None, ()
    attributes = significant_attributes if is_internal else attributes_without_caches
    return None, named(attributes(value)) if kind is OBJECT else kind.parts(value)


def _is_readable(value: object) -> bool:
    """Return False for a long string, such as the text of a restart file, since it may contain times and addresses."""
    return not isinstance(value, str | bytes | bytearray) or len(value) < _LONG_STRING


def excerpt_of_data(value: Any, most_digested: int) -> Excerpt | None:
    """Return the sample of an array, a tensor or a table, with a digest if it has at most `most_digested` bytes."""
    is_array = isinstance(value, np.ndarray)
    excerpt = _of_array(np.asarray(value)) if is_array else _of_data(value, kind_of(value) or Kind())
    is_digested = size_of_data(value) <= most_digested
    return excerpt._replace(digest=_digest(value, excerpt)) if excerpt and is_digested else excerpt


def _of_atom(value: Any) -> Excerpt | None:
    if isinstance(value, int | float | complex | np.number) and (excerpt := _of_array(np.asarray(value))):
        return excerpt._replace(is_array=False)
    if isinstance(value, bytes | bytearray):
        return Excerpt(checksum(np.frombuffer(value, np.uint8)))
    return Excerpt(checksum(value)) if isinstance(value, int | str | range | np.generic | None) else None


def _of_sequence(value: Any) -> tuple[Excerpt, Parts]:
    last = list(islice(reversed(value), MOST_ELEMENTS))[::-1]
    are_numbers = [type(one) in _NUMBERS or isinstance(one, np.floating | np.integer) for one in last]
    numbers = np.array(list(compress(last, are_numbers)), np.float64).tobytes()
    first = len(value) - len(last)
    parts = [(f"[{first + at}]", one) for at, one in enumerate(last) if not are_numbers[at]]
    is_exact = not any(isinstance(one, float | np.floating) for one in last)
    return Excerpt(len(value), numbers, 0.0 if is_exact else sys.float_info.epsilon), parts


def _of_array(array: NDArray[Any], element: str = "") -> Excerpt | None:
    if array.dtype.kind not in "biufc":
        return None
    some = some_of(array, MOST_ELEMENTS)
    precision = float(np.finfo(array.dtype).eps) if array.dtype.kind in "fc" else 0.0
    if element == "bfloat16":  # NumPy reads its bits as integers
        some, precision = (some.astype(np.uint32) << 16).view(np.float32), _BFLOAT16
    numbers = some.astype(np.complex128).view(np.float64) if array.dtype.kind == "c" else some.astype(np.float64)
    return Excerpt(array.shape, numbers.tobytes(), precision, is_array=True)


def _of_data(value: Any, kind: Kind) -> Excerpt | None:
    """Return the excerpt of a tensor or a table."""
    if (memory := kind.memory(value)) is not None:
        return _of_array(memory.array, memory.element)
    if kind.is_on_device(value):
        some = kind.some_elements(value, MOST_ELEMENTS)
        excerpt = None if some is None else _of_array(some.array, some.element)
        return excerpt._replace(is_on_device=True) if excerpt else UNREADABLE
    size = size_of_data(value) if is_data(value) else value.nbytes
    if size > _MOST_COPIED:
        return UNREADABLE if adapter_of(type(value)).data_parts is None else None
    return _of_array(np.asarray(value)) if size else None


def _digest(value: Any, excerpt: Excerpt) -> int:
    """Return the field `digest` for the excerpt of a value."""
    if excerpt.is_array:
        return _digest_of_array(value, excerpt)
    if type(value) in _SEQUENCES:
        is_cut = len(value) > MOST_ELEMENTS
        return (checksum_of_atoms(list(value)) or SAMPLED) if is_cut else 0
    if isinstance(value, dict | set):
        # The numbers in a set have no paths, so only a digest can show a change. The small sets of libraries get no
        # digest, because they may hold addresses.
        is_cut, is_own_set = len(value) > _MOST_ENTRIES, type(value) is set and not excerpt.is_of_library
        digest = checksum_of_atoms(value) if is_cut or is_own_set else 0
        return SAMPLED if is_cut and not digest else digest
    return 0


def _digest_of_array(value: Any, excerpt: Excerpt) -> int:
    assert isinstance(excerpt.form, tuple)
    if prod(excerpt.form) <= MOST_ELEMENTS:
        return 0
    if excerpt.is_on_device:
        return SAMPLED
    memory = None if isinstance(value, np.ndarray) else (kind_of(value) or Kind()).memory(value)
    array = np.asarray(value) if memory is None else memory.array
    if array.nbytes > MOST_DIGESTED or array.dtype.char in "gG":  # a long double has padding bytes of any value
        return SAMPLED
    return checksum(array)


def changed(before: Excerpts, after: Excerpts) -> list[str]:
    """Return the paths of the values whose form or sampled numbers differ. Paths that only one side has are ignored."""
    return differing(before, after, lambda old, new: old[:2] == new[:2], only_common=True)
