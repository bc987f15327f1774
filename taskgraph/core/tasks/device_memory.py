"""A part of a snapshot that lies on a device, such as a GPU, until it is copied to its place."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

portable_reducers: dict[type, Callable[[Any], Any]] = {}
"""By type, how to pickle a pending value so that it moves to the device of the process that restores it."""


class DeviceMemory(ABC):
    """Contiguous bytes that the host cannot address. They are those of the program, and no copy.

    Attributes
    ----------
    device
        The name of the device, such as ``"cuda:1"``.
    address
        Tells the memory from all other memory of the device.
    """

    device: str
    address: int
    nbytes: int

    @abstractmethod
    def read_into(self, target: NDArray[np.uint8]) -> None:
        """Wait for the work of the device, and copy the bytes to the host."""

    def copy(self, order: str = "K") -> NDArray[np.uint8]:
        """Return the bytes as a new array, as `numpy.ndarray.copy` does."""
        target = np.empty(self.nbytes, np.uint8)
        self.read_into(target)
        return target
