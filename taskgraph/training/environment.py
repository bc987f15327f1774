"""The settings of PyTorch and of the machine that a training runs in."""

from __future__ import annotations

import os
import socket
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from taskgraph.core.protocol.paths import listed

_VISIBLE = "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"


@contextmanager
def deterministic_kernels() -> Iterator[None]:
    """Use PyTorch's deterministic kernels. An operation without one only warns, unless the user is stricter."""
    if torch.are_deterministic_algorithms_enabled():
        yield
        return
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    memory, cudnn = torch.utils.deterministic, torch.backends.cudnn
    before = memory.fill_uninitialized_memory, cudnn.benchmark
    torch.use_deterministic_algorithms(True, warn_only=True)
    memory.fill_uninitialized_memory = cudnn.benchmark = False  # a benchmark chooses kernels by their timing
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(False)
        memory.fill_uninitialized_memory, cudnn.benchmark = before


class DeviceUse(NamedTuple):
    """The device of a rank, among the `available` ones that it sees under some variables."""

    host: str
    visible: tuple[str | None, ...]
    available: int
    device: str


def device_use(device: Any) -> DeviceUse:
    """Describe the device of this rank."""
    available = 1 if device.type == "cpu" else torch.get_device_module(device.type).device_count()
    return DeviceUse(socket.gethostname(), tuple(map(os.environ.get, _VISIBLE)), available, str(device))


def advice_on_devices(ranks: Sequence[DeviceUse]) -> list[str]:
    """Return a warning if ranks share a device while they see an idle one."""
    groups = defaultdict(list)
    for rank in ranks:
        groups[rank._replace(device="")].append(rank.device)
    for group, devices in groups.items():
        if len(set(devices)) < min(len(devices), group.available):
            return [
                f"{len(devices)} ranks on {group.host} train on {listed(sorted(set(devices)))}, although the host has "
                f"{group.available} devices. Call model.to(tg.device()) to give each rank its own"
            ]
    return []


def advice_on_modes(model: Any) -> list[str]:
    """Return a warning if a trained part of the model has its dropout switched off. That may be meant, or not."""
    for name, part in model.named_modules(prefix="model"):
        if not part.training and any(parameter.requires_grad for parameter in part.parameters()):
            dropouts = (one for one in part.modules() if isinstance(one, torch.nn.modules.dropout._DropoutNd))
            if any(one.p and not one.training for one in dropouts):
                return [
                    f"{name} is trained in evaluation mode, so its dropout is off. from_pretrained returns a model in "
                    "that mode: call model.train() before start(), unless you want no dropout"
                ]
    return []
