"""Describe the objects, functions and variables of libraries that a key or a warning has to recognize."""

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
"""For objects whose pickles contain an address or a random id: what returns their content, by module and class."""

GENERATOR_STATES: dict[tuple[str, str], Callable[[Any], object]] = {
    ("torch._C", "Generator"): lambda generator: generator.get_state().numpy().tobytes(),
}
"""What returns the state of a random number generator, by module and class."""

_ALL_GENERATORS = "random", "np.random", "torch"
SEEDING_FUNCTIONS: dict[tuple[str, str], tuple[str, ...]] = {
    ("torch", "manual_seed"): ("torch",),
    ("lightning", "seed_everything"): _ALL_GENERATORS,
    ("transformers", "set_seed"): _ALL_GENERATORS,
}
"""The global generators that a function seeds, by package and name."""

SET_BY_IMPORTS = frozenset({b"KMP_DUPLICATE_LIB_OK", b"KMP_INIT_AT_FORK", b"TORCHINDUCTOR_CACHE_DIR"})
"""Environment variables that scikit-learn and PyTorch set for themselves, and that change no result."""
