"""For a library with arrays of its own: their views, their shards, and their memory on devices."""

from taskgraph.core.checkpoints.values import ranges_of
from taskgraph.core.system.causes import Cause
from taskgraph.state.adapter import SharedMemory
from taskgraph.state.devices import AllocationOf, DeviceAllocation, Readable, RestoredAllocation, SavedAllocations
from taskgraph.state.for_adapters import register_arrays, register_devices
from taskgraph.state.kind import DevicePlace, Hooks, Memory, Shard
from taskgraph.state.layouts import declare_shard
from taskgraph.state.outputs.updates import note_append, note_resize, watch_items
from taskgraph.state.own_device import device, selected_device
from taskgraph.state.packed import LARGE, ArrayContent
from taskgraph.state.views import address_of, base_of

__all__ = [
    "LARGE",
    "AllocationOf",
    "ArrayContent",
    "Cause",
    "DeviceAllocation",
    "DevicePlace",
    "Hooks",
    "Memory",
    "Readable",
    "RestoredAllocation",
    "SavedAllocations",
    "Shard",
    "SharedMemory",
    "address_of",
    "base_of",
    "declare_shard",
    "device",
    "note_append",
    "note_resize",
    "ranges_of",
    "register_arrays",
    "register_devices",
    "selected_device",
    "watch_items",
]
