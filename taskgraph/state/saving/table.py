"""Describe the variables of a loop in a table, so that other programs can read a checkpoint without unpickling it.

The table is a JSON tree with one *node* per value, in the format that `taskgraph.core.checkpoints.values` defines. For
a large array, the node points into the large values that the saved state contains anyway. Only small arrays are stored
a second time. A value that the table cannot describe gets an *absent* node, which gives the reason.
"""

from __future__ import annotations

import bisect
import collections
from collections.abc import Collection, Mapping, Sequence
from typing import Any
from weakref import ProxyTypes

import numpy as np
from numpy.lib.array_utils import byte_bounds
from numpy.lib.format import dtype_to_descr
from numpy.typing import NDArray

from taskgraph._native.state.records import Form
from taskgraph._native.state.table_writer import TableWriter, as_numbers
from taskgraph.core.checkpoints.values import CUT_OFF, MASKED, Node, label_of
from taskgraph.core.protocol.paths import listed
from taskgraph.core.tasks.canonical import is_masked
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.state.finding.entries import is_ours
from taskgraph.state.objects.kinds import OBJECT, REDUCED, SCRATCH, kind_of
from taskgraph.state.objects.packed import LARGE, Large, Packed
from taskgraph.state.objects.records import form_of_class
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.state.registry.attributes import ATOMS, array_attributes, attributes_of, attributes_without_caches
from taskgraph.state.registry.kind import Memory

MOST_NODES = 20_000
"""The maximum number of nodes per variable. Values that are nested deeper are stored only in the pickle."""

_MANY = 64
"""A list of floats or of integers with at least this many items is stored as an array."""
_ENDS = 64
"""The number of bytes at each end of an array that serve as a quick test of whether it may be a copy of another."""
_PICKLED = "it is stored only as a pickle"
_SCRATCH = "it is scratch"
UNCHANGED = "it is not stored, because the program recreates it"


def with_table(
    state: Packed, variables: Mapping[str, object], arrays: Sequence[Any] = (), nodes: Mapping[int, Node] = {}
) -> Packed:
    """Return `state` with a table of `variables` added.

    Parameters
    ----------
    arrays
        Arrays that are stored apart from the state. The table numbers them before its large values.
    nodes
        The nodes of the objects that the table must not look into, by id.
    """
    table = _Table((*arrays, *state.large), nodes, has_small_ones=bool(arrays))
    for name, value in variables.items():
        if not is_ours(value):
            table.add_variable(name, value)
    text, small = table.finish()
    return Packed(state.pickled, (*state.large, *table.more, small), text)


class _Table(TableWriter):
    """Creates the nodes for the values that the compiled base class cannot handle itself.

    Attributes
    ----------
    more
        The arrays that the table appends to the state's large values. One more part follows them, which contains all
        small arrays.
    """

    def __init__(self, large: tuple[Large, ...], nodes: Mapping[int, Node], *, has_small_ones: bool) -> None:
        # An array that may lie within a large value is left to `_array`, so that its node points there.
        self._nodes, self._least = nodes, 1 if has_small_ones else LARGE
        special = {*SCRATCH_OBJECTS, *nodes}
        super().__init__(
            form_of_class, attributes_of, special, most_nodes=MOST_NODES, long_list=_MANY, large=self._least
        )
        self._num_large = len(large)
        arrays = {at: _bytes_in(one) for at, one in enumerate(large) if not isinstance(one, DeviceMemory)}
        self._on_devices = {
            (one.device, one.address): at for at, one in enumerate(large) if isinstance(one, DeviceMemory)
        }
        self._bounds = sorted((*byte_bounds(one), at) for at, one in arrays.items() if one.size)
        self._by_ends: dict[tuple[int, bytes], list[tuple[int, NDArray[Any]]]] = collections.defaultdict(list)
        for at, one in arrays.items():
            self._by_ends[_ends(one)].append((at, one))
        self.more: list[Large] = []
        self._in_small: list[Node] = []

    def finish(self) -> tuple[bytes, bytes]:
        """Return the table, and the bytes of the small arrays."""
        for node in self._in_small:
            node["array"] = self._num_large + len(self.more)
        return self.written(self._num_large + len(self.more))

    label_of = staticmethod(label_of)

    def key_of(self, key: object) -> Node:
        """Return the node of a dictionary's key."""
        if isinstance(key, np.generic):
            key = key.item()
        if type(key) is tuple:
            return {"tuple": [self.key_of(one) for one in key]}
        return key if type(key) in (str, int, float, bool, type(None)) else _absent(key)

    def describe(self, path: str, value: Any) -> Node:
        """Return the node for `value`, or None for a container whose items the base class will visit (`_opened`)."""
        if id(value) in self._nodes:
            return self._nodes[id(value)]
        cls = type(value)
        if cls in (str, float, bool, type(None)) or (cls is int and value.bit_length() < 10_000):
            return value
        if cls is complex:
            return {"complex": [value.real, value.imag]}
        if cls in ProxyTypes or is_ours(value) or adapter_of(cls).is_whole or len(path) > 400:
            return _absent(value)
        if isinstance(value, np.generic) and not value.dtype.hasobject:
            return self._array(Memory(np.asarray(value), "scalar"))
        if cls is bytes:
            return self._array(Memory(np.frombuffer(value, np.uint8), "bytes"))
        if issubclass(type(value), ATOMS):
            return _absent(value)
        if (earlier := self.earlier_path(path, value)) is not None:
            return {"same": earlier}
        try:
            return self._object(path, value)
        except Exception:  # an error in a library must not prevent the state from being saved
            return _absent(value)

    def _object(self, path: str, value: Any) -> Node:
        kind = kind_of(value)
        if kind is not None and (memory := kind.memory(value)) is not None:
            return self._ndarray(path, value, memory) if isinstance(value, np.ndarray) else self._array(memory)
        if kind is not None and (place := kind.place_on_device(value)) is not None:
            node = {"array": self._on_devices[place.key], "offset": place.offset, "dtype": dtype_to_descr(place.dtype)}
            return node | {"shape": place.shape, "strides": place.strides, "type": place.type, "element": place.element}
        if kind is not None and (shard := kind.shard(value)) is not None:
            node = self._object(path, shard.local)
            node["whole"] = {"path": path, "shape": shard.shape, "indices": shard.indices, "tasks": shard.ranks}
            return node
        if kind is None and hasattr(type(value), "__dlpack__"):  # an array of a library without an adapter
            array = np.asarray(value)
            return self._array(Memory(array), is_new=array.nbytes < LARGE or self._place(array, None) is None)
        if kind is SCRATCH:
            return {"absent": _SCRATCH, "type": type(value).__name__}
        named_state = adapter_of(type(value)).named_state
        if named_state is not None and (named := named_state(value)) is not None:
            return self._named(value, named)
        if isinstance(value, dict):
            return self._opened(value, Form.DICT, dict.items(value) if type(value) is dict else value.items())
        if isinstance(value, list | tuple | collections.deque):
            return self._sequence(value)
        if (
            isinstance(value, set | frozenset)
            and all(type(one) in (str, int) for one in value)
            and self.fits(len(value))
        ):
            return {"set": list(value)}
        if kind is OBJECT or kind is REDUCED:
            return self._named(value, attributes_without_caches(value))
        return _absent(value)

    def _opened(self, value: object, form: Form, items: Collection[object]) -> Node:
        """Let the base class visit the `items` of a container. Return an absent node if they exceed the node limit."""
        if not self.fits(len(items)):
            return {"absent": CUT_OFF, "type": type(value).__name__}
        self.open(form, items)
        return None

    def _named(self, value: object, named: Mapping[str, object]) -> Node:
        return self._opened(value, Form.OBJECT, named.items()) if named else _absent(value)

    def _sequence(self, value: Any) -> Node:
        if isinstance(value, list) and len(value) >= _MANY and (numbers := as_numbers(value)) is not None:
            return self._array(Memory(numbers, "list"), is_new=True)
        return self._opened(value, Form.TUPLE if isinstance(value, tuple) else Form.LIST, value)

    # ---- arrays ----

    def _ndarray(self, path: str, value: NDArray[Any], memory: Memory) -> Node:
        """Describe a NumPy array. For a subclass, note the omitted attributes, which may change what its data means."""
        node, attributes = self._array(memory), array_attributes(value)
        if is_masked(value):
            rest = [[name, self.describe(f"{path}.{name}", attributes[f"_{name}"])] for name in ("mask", "fill_value")]
            return {"object": [["data", node], *rest], "type": MASKED}
        if attributes:
            node["subclass"] = f"a {type(value).__name__}, without its attributes {listed(attributes)}"
        return node

    def _array(self, memory: Memory, *, is_new: bool = False) -> Node:
        array = memory.array
        if array.dtype.kind == "V" and not issubclass(array.dtype.type, np.void):  # such as bfloat16
            memory = memory._replace(element=array.dtype.name)
            array = array.view(f"u{array.itemsize}")
        place = None if is_new or array.nbytes < self._least else self._place(array, memory.whole)
        if place is None and array.nbytes >= LARGE and not is_new:
            return {"absent": UNCHANGED, "type": f"{memory.type} {array.dtype} {array.shape}"}
        if place is None:
            array = np.asarray(array, order="C")
        node: Node = {"array": None, "offset": 0, "dtype": dtype_to_descr(array.dtype)}
        node |= {"shape": array.shape, "strides": array.strides, "type": memory.type, "element": memory.element}
        if place is not None:
            node["array"], node["offset"] = place
        elif array.nbytes >= LARGE:
            node["array"] = self._num_large + len(self.more)
            self.more.append(array)
        else:
            node["offset"] = self.add_small(array.tobytes())
            self._in_small.append(node)
        return node

    def _place(self, array: NDArray[Any], whole: NDArray[Any] | None) -> tuple[int, int] | None:
        """Locate `array`, or a copy of it, among the large values. `whole` is the memory that `array` is part of.

        Return the index of the large value and the byte offset of the array's first element, or None if there is none.
        """
        (low, high), first = byte_bounds(array), array.ctypes.data
        at = bisect.bisect_right(self._bounds, low, key=lambda one: one[0]) - 1
        if at >= 0 and high <= self._bounds[at][1]:
            return self._bounds[at][2], first - self._bounds[at][0]
        for original in (array, whole) if array.nbytes >= LARGE else ():  # equal small ones may differ later
            if original is not None and (original.flags.c_contiguous or original.flags.f_contiguous):
                data = _bytes_in(original)
                for index, copy in self._by_ends.get(_ends(data), ()):
                    if np.array_equal(data, copy):
                        return index, first - original.ctypes.data
        return None


def _bytes_in(value: NDArray[Any] | bytes) -> NDArray[np.uint8]:
    return np.frombuffer(value, np.uint8) if isinstance(value, bytes) else value.ravel(order="K").view(np.uint8)


def _ends(data: NDArray[np.uint8]) -> tuple[int, bytes]:
    return data.size, data[:_ENDS].tobytes() + data[-_ENDS:].tobytes()


def _absent(value: object) -> Node:
    return {"absent": _PICKLED, "type": type(value).__name__}
