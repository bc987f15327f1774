"""JAX: an array returns to its devices, with its sharding. What `jax.jit` returns only calls a function.

Tested with 0.12.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.adapters import Reduced, declare, declare_package
from taskgraph.adapters.arrays import ArrayContent, Readable, register_arrays, register_devices, selected_device
from taskgraph.adapters.arrays import device as select_device
from taskgraph.errors import UsageError

jax: Any = import_module("jax")


class _Piece(Readable):
    """The part of an array on one device."""

    def __init__(self, shard: Any) -> None:
        self._data = shard.data
        self.device, self.address, self.nbytes = (
            str(shard.device),
            shard.data.unsafe_buffer_pointer(),
            shard.data.nbytes,
        )

    def _read_into(self, target: NDArray[np.uint8]) -> None:
        target[:] = np.asarray(self._data).reshape(-1).view(np.uint8)


def _reduce_array(array: Any) -> Reduced | None:
    """Return how to make an array again. JAX's own pickle puts it on the default device."""
    if array.is_deleted() or not array.committed or not array.size:
        return None
    pieces: dict[str, ArrayContent] = {}  # replicas are saved once
    shards = [
        (one.device, pieces.setdefault(str(one.index), ArrayContent(_Piece(one)))) for one in array.addressable_shards
    ]
    sharding = array.sharding
    if len(sharding.device_set) == 1 and not isinstance(sharding, jax.sharding.NamedSharding):
        sharding = sharding.memory_kind  # its pickle would name a class that JAX has deprecated
    return _array, (array.shape, array.dtype, array.weak_type, sharding, shards)


def _array(shape: tuple[int, ...], dtype: Any, is_weak: bool, sharding: Any, shards: list[tuple[Any, Any]]) -> Any:
    if isinstance(sharding, str | None):
        sharding = jax.device_put(np.empty(0), shards[0][0]).sharding.with_memory_kind(sharding)
    pieces = []
    for device, data in shards:
        own = data.copy() if isinstance(data, Readable) else np.array(data)  # on the CPU JAX would keep a view
        pieces.append(jax.device_put(own.view(dtype).reshape(sharding.shard_shape(shape)), device))
    array = jax.make_array_from_single_device_arrays(shape, sharding, pieces)
    if not is_weak:
        return array
    # Only an array that was made from a Python number has a weak type, and an update keeps it.
    return jax.device_put(jax.numpy.full(shape, np.zeros((), dtype).item()), sharding).at[...].set(array)


def _device(platform: str, number: int | None) -> Any:
    if number is None:
        return select_device("jax")
    for device in jax.devices(platform):
        if device.id == number:
            return device
    raise UsageError(
        f"the saved state has arrays on device {number} of {platform}, but JAX has {jax.devices(platform)}"
    )


def _reduce_device(device: Any) -> Reduced:
    return _device, (device.platform, None if device == selected_device("jax") else device.id)


def _select(local_rank: int) -> Any:
    device = jax.local_devices()[local_rank % jax.local_device_count()]
    jax.config.update("jax_default_device", device)
    return device


def _uses_devices() -> bool:
    """Judge by what is installed. Asking for the backend would start it, before the program has configured it."""
    return jax.config.jax_platforms != "cpu" and any(map(find_spec, ("jax_plugins", "libtpu")))


_JITTED = type(jax.jit(_uses_devices))
declare(lambda cls: cls is _JITTED, caller=True)
declare(lambda cls: str(cls.__module__).startswith("jaxlib") and issubclass(cls, jax.Array), reduce_state=_reduce_array)
declare("jax.Device", reduce=_reduce_device)
declare_package("jaxlib", compiles=True)
register_devices("jax", _select)
register_arrays(uses_devices=_uses_devices)
