"""The objects that a loader consists of. A data set may have millions of others, so this looks only so far."""

from __future__ import annotations

import collections
import types
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from taskgraph._native.atoms import checksum_of_atoms
from taskgraph.loop.adapters.torch.tensors import digest_of, size_of, torch
from taskgraph.loop.state.adapter import adapter_of
from taskgraph.loop.state.attributes import ATOMS, attributes_of, named
from taskgraph.loop.state.digest import checksum
from taskgraph.loop.state.iterators import ITERATOR, is_of_python
from taskgraph.loop.state.kind import Kind
from taskgraph.loop.state.kinds import OBJECT, kind_of

_MOST_ITEMS, _MOST_OBJECTS, _MOST_BYTES = 64, 2000, 16 << 20
_CONTAINERS = list, tuple, dict, set, collections.deque

Found = dict[str, tuple[Any, Kind | None]]
"""Objects with their kinds, by path."""


def parts_within(root: object, kinds: Mapping[type, Kind] | None = None) -> Found:
    """Return the objects that one leads to, without the items of long containers. `kinds` take precedence."""
    found: Found = {}
    seen, todo = set(), collections.deque[tuple[str, Any]]([("", root)])
    while todo and len(found) < _MOST_OBJECTS:
        path, value = todo.popleft()
        if issubclass(type(value), ATOMS) or id(value) in seen:
            continue
        seen.add(id(value))
        try:
            kind = (kinds or {}).get(type(value)) or (ITERATOR if is_of_python(value) else kind_of(value))
            is_long = isinstance(value, _CONTAINERS) and len(value) > _MOST_ITEMS
            is_leaf = is_long or isinstance(value, np.ndarray) or adapter_of(type(value)).is_given
            parts = () if is_leaf else named(attributes_of(value)) if kind is None else kind.parts(value)
            todo.extend((path + label, part) for label, part in parts)
        except Exception:  # it cannot be pickled, such as an open database; the code before the loop makes it again
            kind = None
        found[path] = value, kind
    return found


def hidden_states(found: Found) -> dict[str, Any]:
    """Return the states of the generators of random numbers and of the iterators among some objects, by path."""
    return {path: kind.content(one) for path, (one, kind) in found.items() if kind and kind.has_hidden_state}


def set_hidden_states(found: Found, states: Mapping[str, Any]) -> None:
    """Restore what `hidden_states` has returned."""
    for path, (one, kind) in found.items():
        if kind is not None and path in states:
            kind.fill(one, states[path])


def plain_attributes(found: Found) -> dict[str, dict[str, object]]:
    """Return the attributes of some objects that are numbers or strings, such as the epoch of a sampler, by path."""
    return {
        path: {name: one for name, one in attributes_of(value).items() if type(one) in (int, float, bool, str)}
        for path, (value, kind) in found.items()
        if kind is OBJECT
    }


def signatures(found: Found) -> dict[str, object]:
    """Return something for each container and short array that changes with it, by path."""
    return {
        path: (len(one), checksum_of_atoms(one)) if isinstance(one, _CONTAINERS) else checksum_of_batch(one)
        for path, (one, _) in found.items()
        if isinstance(one, _CONTAINERS) or _is_short_array(one)
    }


def _is_short_array(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return bool(value.is_cpu) and size_of(value) <= _MOST_BYTES
    return type(value) is np.ndarray and value.nbytes <= _MOST_BYTES


def checksum_of_batch(batch: object) -> int:
    """Return a checksum of the numbers and strings in a batch."""
    return checksum(list(_leaves(batch, 8)))


def _leaves(value: Any, levels: int) -> Iterator[object]:
    if isinstance(value, torch.Tensor):
        yield tuple(value.values().shape) if value.is_nested else digest_of(value)
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield checksum(value)
    elif isinstance(value, int | float | str | bytes | np.generic):
        yield value
    elif levels and not isinstance(value, type | types.ModuleType):
        items = value if isinstance(value, Mapping | list | tuple) else attributes_of(value)
        for one in items.values() if isinstance(items, Mapping) else items:
            yield from _leaves(one, levels - 1)
