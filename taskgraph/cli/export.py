"""Write the values of a checkpoint to a file that other programs read: ``.npz`` or ``.safetensors``."""

from __future__ import annotations

import zipfile
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.checkpoints.reading import Values
from taskgraph.errors import UsageError

Arrays: TypeAlias = Mapping[str, NDArray[Any]]


def arrays_of(values: Mapping[str, Any], paths: Sequence[str]) -> Arrays:
    """Return the arrays of a task below some paths, or all. Those below a single path are named without it.

    Raises
    ------
    UsageError
        The task has no such path, or no array there.
    """
    found = {}
    for path in paths or values:
        try:
            below = values._arrays(path) if isinstance(values, Values) else {"": _as_array(values[path])}
        except KeyError as error:
            raise UsageError(f"the checkpoint has no value {error.args[0]}: see taskgraph checkpoint show") from None
        for rest, array in below.items():
            found[rest.removeprefix(".") if rest and len(paths) == 1 else path + rest] = array
    if not found:
        raise UsageError(f"there are no arrays in {', '.join(paths) or 'this task'}: see taskgraph checkpoint show")
    return found


def _as_array(value: NDArray[Any] | bytes) -> NDArray[Any]:
    return np.frombuffer(value, np.uint8) if isinstance(value, bytes) else value


def writer_of(file: Path) -> Callable[[Arrays], Arrays]:
    """Return the function that writes a file, by its suffix. Raises UsageError if there is none.

    That function returns the arrays that it has left out, because the format lacks their dtypes.
    """
    if file.suffix.lower() == ".npz":
        return partial(_write, _write_npz, file)
    if file.suffix.lower() != ".safetensors":
        raise UsageError(f"{file} has an unknown format: the name must end in .npz or .safetensors")
    try:
        from safetensors.numpy import save
    except ImportError:
        raise UsageError(
            f"{file} needs the safetensors package: pip install safetensors, or write an .npz file"
        ) from None

    @cache
    def can_store(dtype: np.dtype[Any]) -> bool:
        try:
            save({"": np.zeros(1, dtype)})
        except Exception:  # both the dtypes and the error depend on the version of the library
            return False
        return True

    def write(file: Path, arrays: Arrays) -> Arrays:
        stored = {name: np.asarray(one, order="C") for name, one in arrays.items() if can_store(one.dtype)}
        file.write_bytes(save(stored, metadata={"format": "pt"}))  # older versions of transformers require this
        return {name: one for name, one in arrays.items() if name not in stored}

    return partial(_write, write, file)


def _write(write: Callable[[Path, Arrays], Arrays], file: Path, arrays: Arrays) -> Arrays:
    try:
        return write(file, arrays)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}") from error


def _write_npz(file: Path, arrays: Arrays) -> Arrays:
    """Do the same as `numpy.savez`, which would take a variable called ``file`` for its own argument."""
    with zipfile.ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as stream:
                np.lib.format.write_array(stream, array, allow_pickle=False)
    return {}
