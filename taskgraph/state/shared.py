"""Which of the large values of a saved state belong to some objects. They are recognized by their memory."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence

from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.state.kinds import kind_of
from taskgraph.state.packed import Large
from taskgraph.state.views import address_of


def in_memory_of(objects: Iterable[object], large: Sequence[Large]) -> tuple[int, ...]:
    """Return the indices of the values that are the memory of arrays or tensors among the objects, and no copy."""
    keys = set(map(_key_of_object, objects))
    return tuple([at for at, one in enumerate(large) if _key_of_large(one) in keys])


def _key_of_object(value: object) -> Hashable:
    if (kind := kind_of(value)) is None:
        return None
    if (place := kind.place_on_device(value)) is not None:
        return place.key
    if (memory := kind.memory(value)) is None:
        return None
    return address_of(memory.array if memory.whole is None else memory.whole)


def _key_of_large(value: Large) -> Hashable:
    if isinstance(value, DeviceMemory):
        return value.device, value.address
    return () if isinstance(value, bytes) else address_of(value)
