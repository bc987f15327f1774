"""Use the memory of an object that speaks DLPack as an array, with the same leniency as mpi4py."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.state.adapter import adapter_of


def exported_by_dlpack(data: Any) -> NDArray[Any]:
    """Return an array with the memory of an object. It is writable unless the object says otherwise.

    Raises
    ------
    BufferError, RuntimeError
        NumPy cannot use the memory.
    """
    if adapter_of(type(data)).arrays:  # a tensor is the usual case, and needs no help
        array = np.from_dlpack(data)
        if array.flags.writeable:
            return array
    return np.asarray(_Export(data))


class _Export:
    """The memory of an object, for NumPy. The capsule and the object outlive the export, as they may own its parts."""

    def __init__(self, data: Any) -> None:
        self._data = data
        self._array: NDArray[Any] | None = None
        self._array = array = np.from_dlpack(self)
        is_writable = array.flags.writeable or self._has_unversioned_export()
        self.__array_interface__ = array.__array_interface__ | {"data": (array.ctypes.data, not is_writable)}

    def __dlpack__(self, *arguments: Any, **options: Any) -> Any:
        self._capsule = self._data.__dlpack__(*arguments, **options)
        return self._capsule

    def __dlpack_device__(self) -> Any:
        return self._data.__dlpack_device__()

    def _has_unversioned_export(self) -> bool:
        """Return whether the object exports its memory by DLPack before 1.0.

        That version has no flag for read-only memory, so such memory is not exported. NumPy assumes the worst all the
        same.
        """
        try:
            self._data.__dlpack__()
        except BufferError:
            return False
        return True

    def __del__(self) -> None:
        # Here Python has put a pending exception aside, which a deleter that is written in Python could not bear.
        self._array = None
