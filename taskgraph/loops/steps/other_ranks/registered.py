"""The saved state of a registered object that holds a part of a distributed array, such as a time stepper.

Such a state is an array, or nested dictionaries with exactly one array. All else in it must be the same on all ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray


def array_in(state: object) -> NDArray[Any] | None:
    """Return the array of a state, or None if it has none or several."""
    arrays = list(_arrays(state))
    return arrays[0] if len(arrays) == 1 else None


def with_array(state: object, array: NDArray[Any] | None) -> object:
    """Return a copy of a state with something else in place of its array."""
    if isinstance(state, dict):
        return {key: with_array(inner, array) for key, inner in state.items()}
    return array if isinstance(state, np.ndarray) else state


def _arrays(state: object) -> Iterator[NDArray[Any]]:
    if isinstance(state, np.ndarray):
        yield state
    elif isinstance(state, dict):
        for inner in state.values():
            yield from _arrays(inner)
