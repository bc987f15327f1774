"""Views between tensors and arrays. Collectives send arrays without a copy, and add them on the host."""

from __future__ import annotations

import cmath
from collections.abc import Sequence
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray


def memory_of(tensor: Any) -> Any:
    """Return the elements of a tensor without gaps in the order of its memory, as a view."""
    return tensor.detach().as_strided((tensor.numel(),), (1,))


def has_no_gaps(tensor: Any) -> bool:
    """Return whether a tensor is contiguous for some order of its axes."""
    return bool(tensor.is_contiguous() or tensor.permute(tensor.dim_order()).is_contiguous())


class FlatViews:
    """Cuts a flat tensor into consecutive views, each with the shape and the memory order of a parameter."""

    def __init__(self, parameters: Sequence[Any]) -> None:
        starts = accumulate((parameter.numel() for parameter in parameters), initial=0)
        self._places = [
            (one.shape, (one if has_no_gaps(one) else torch.empty(one.shape, device="meta")).stride(), start)
            for one, start in zip(parameters, starts, strict=False)
        ]

    def of(self, flat: Any) -> list[Any]:
        """Return the views of a contiguous tensor."""
        offset = flat.storage_offset()
        return [flat.as_strided(shape, strides, offset + start) for shape, strides, start in self._places]


def as_tensor(array: NDArray[Any]) -> Any:
    """Return a tensor in the memory of an array. The caller must not change a read-only one."""
    if not array.flags.writeable:  # `from_numpy` would warn, and `from_dlpack` needs PyTorch 2.9
        interface = array.__array_interface__
        interface["data"] = interface["data"][0], False
        array = np.asarray(SimpleNamespace(__array_interface__=interface, owner=array))
    return torch.from_numpy(array)


def host_zeros(size: int, dtype: Any, device: Any) -> NDArray[Any]:
    """Return an array for tensors of a device. NumPy asks for huge pages, which MPI transfers faster."""
    if device.type == "cuda":
        return np.asarray(torch.zeros(size, dtype=dtype, device="cpu", pin_memory=True))
    return np.zeros(size, torch.empty(0, dtype=dtype, device="cpu").numpy().dtype)


def is_finite(tensor: Any) -> bool:
    """Return whether all elements are finite. Their sum tells quickly, unless it overflows."""
    tensor = tensor.detach()
    return bool(cmath.isfinite(tensor.sum().item()) or tensor.isfinite().all())
