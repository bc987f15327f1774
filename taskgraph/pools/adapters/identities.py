"""Describe library objects whose pickles contain an address or a random id, which would make every key unique."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def _of_storage(storage: Any) -> object:
    import torch

    untyped = storage._untyped_storage  # the public method warns
    return str(storage.dtype), str(untyped.device), torch.empty(0, dtype=torch.uint8).set_(untyped.cpu()).numpy()


def _of_jitted(function: Any) -> object:
    return function._reduce_states() | {"uuid": None}


CONTENTS: dict[tuple[str, str], Callable[[Any], object]] = {
    ("torch.storage", "TypedStorage"): _of_storage,
    ("numba.core.registry", "CPUDispatcher"): _of_jitted,
}
"""The function that returns an object's content, by the module and name of its class."""
