"""Give each task its own buffers, such as the statistics of BatchNorm. Between steps the model has those of task 0."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from taskgraph.core.protocol.paths import listed
from taskgraph.training.holders import STORED_VERSIONS, digest_of

_OF_BATCH_NORM = "running_mean", "running_var", "num_batches_tracked"


class PackedBuffers(NamedTuple):
    """Copies of buffers: one flat tensor for each dtype and device, with the names and shapes of what it holds."""

    groups: list[tuple[Any, dict[str, tuple[int, ...]]]]
    sparse: dict[str, Any]


class Buffers:
    """The buffers that belong to the ``state_dict`` of some modules."""

    def __init__(self, modules: Mapping[str, Any]) -> None:
        names: dict[Any, str] = {}
        self._places: dict[str, list[tuple[Any, str]]] = {}  # several modules may share a buffer
        for prefix, module in modules.items():
            for key, buffer in module._buffers.items():
                if buffer is not None and key not in module._non_persistent_buffers_set:
                    name = names.setdefault(buffer, f"{prefix}.{key}" if prefix else key)
                    self._places.setdefault(name, []).append((module._buffers, key))

    def __bool__(self) -> bool:
        return bool(self._places)

    def of_model(self) -> dict[str, Any]:
        """Return the tensors that the modules have now."""
        return {name: places[0][0][places[0][1]] for name, places in self._places.items()}

    @contextmanager
    def replaced_by(self, own: dict[str, Any]) -> Iterator[None]:
        """Let the modules use and change a task's buffers. Those that it lacks begin as copies of the model's."""
        shared = self.of_model()
        self._assign({name: own[name] if name in own else buffer.detach().clone() for name, buffer in shared.items()})
        try:
            yield
        finally:
            own.clear()
            own.update((name, one.detach() if one.requires_grad else one) for name, one in self.of_model().items())
            self._assign(shared)

    def fill(self, values: Mapping[str, Any]) -> None:
        """Copy values into the model's buffers."""
        buffers = self.of_model()
        with torch.no_grad():
            for name, value in values.items():
                buffer = buffers[name]
                if buffer.shape == value.shape and buffer.dtype == value.dtype and 0 not in _strides(buffer):
                    buffer.copy_(value)
                elif not _are_equal(buffer, value):
                    self._assign({name: value.clone()})

    def differing_from(self, values: Mapping[str, Any]) -> list[str]:
        """Return the names of the model's buffers that have other values."""
        return [name for name, one in self.of_model().items() if name in values and not _are_equal(one, values[name])]

    def _assign(self, buffers: Mapping[str, Any]) -> None:
        for name, buffer in buffers.items():
            for table, key in self._places[name]:
                table[key] = buffer


def pack(buffers: Mapping[str, Any]) -> PackedBuffers:
    """Join buffers, since a message costs time for each tensor in it."""
    groups: dict[object, dict[str, Any]] = {}
    for name, buffer in buffers.items():
        groups.setdefault((buffer.dtype, buffer.device) if buffer.layout is torch.strided else None, {})[name] = buffer
    packed = PackedBuffers([], groups.pop(None, {}))
    for group in groups.values():
        flat = torch.cat([buffer if buffer.ndim == 1 else buffer.reshape(-1) for buffer in group.values()])
        packed.groups.append((flat, {name: tuple(buffer.shape) for name, buffer in group.items()}))
    return packed


def unpack(packed: PackedBuffers) -> dict[str, Any]:
    """Return what `pack` was given."""
    buffers = dict(packed.sparse)
    for flat, shapes in packed.groups:
        parts = flat.split([torch.Size(shape).numel() for shape in shapes.values()])
        for (name, shape), part in zip(shapes.items(), parts, strict=True):
            buffers[name] = part if len(shape) == 1 else part.view(shape)
    return buffers


def digests_of(buffers: Mapping[str, Any], version: int = STORED_VERSIONS[0]) -> dict[str, int]:
    """Return the digests of a task's buffers, without those of BatchNorm, which have no effect on training."""
    return {name: digest_of(one, version=version) for name, one in buffers.items() if not name.endswith(_OF_BATCH_NORM)}


def differs_only_at_end(one: Any, other: Any, length: int) -> bool:
    """Return whether two buffers differ, and only at the last index of an axis with some length."""
    changed = (one != other).nonzero()
    axes = (axis for axis, size in enumerate(one.shape) if size == length)
    return bool(len(changed)) and any((changed[:, axis] == length - 1).all() for axis in axes)


def have_common_changes(base: Any, one: Any, other: Any) -> bool:
    """Return whether an entry differs from `base` in both other buffers, by far more than rounding explains."""
    if not base.numel() or not base.shape == one.shape == other.shape:
        return False
    first, second = ((changed.cpu().double() - base.cpu().double()).abs() for changed in (one, other))
    return bool(((first > first.max() / 10) & (second > second.max() / 10)).any())


def advice_on_buffers(tasks: Sequence[Mapping[str, int]], of_samples: Container[str]) -> str | None:
    """Return a warning if the buffers of some tasks have different digests, other than those `of_samples`."""
    names = [name for name in tasks[0] if name not in of_samples and len({task.get(name) for task in tasks}) > 1]
    if not names:
        return None
    return (
        f"the forward pass updates the buffers {listed(names)} from its samples. Each task has its own copy, which "
        "sees only its own micro-batches. That is right for a hidden state of each sample, but a statistic of the "
        "batch differs from a plain loop's. To avoid that, use tasks=1, learn these values by their gradient, or "
        "write a graph that sums the updates"
    )


def _strides(tensor: Any) -> tuple[int, ...]:
    return tensor.stride() if tensor.layout is torch.strided else ()


def _are_equal(one: Any, other: Any) -> bool:
    """Compare two buffers. Sparse ones count as different, which merely costs a copy."""
    return one.layout is other.layout is torch.strided and one.dtype == other.dtype and torch.equal(one, other)
